"""Checks that clients, handles, services, integrations and commands assume the lowest cluster level that is served.

Lower levels exist only while a log is applied (docs/internals/releases.md), so a fallback for one would be dead code. A
cluster can stay at any higher level during an upgrade, so a check that tells two such levels apart is allowed.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Iterator
from functools import partial, reduce
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tauraft import config
from tauraft.errors import InvalidOption
from tauraft.limits import LOWEST_LEVEL
from tauraft.server.state_machine import levels

ROOT = Path(__file__).parents[2]
# For each folder on the import path, the modules that talk to a running cluster.
CALLERS = {
    "": [
        f"tauraft/{package}/**/*.py"
        for package in ("client", "facade", "handle", "holds", "cli", "http", "console", "transport", "server/service")
    ],
    "primitives": ["**/*.py"],
    "integrations": ["**/*.py"],
    "plugins": ["**/*cli.py", "**/*routes.py", "**/*page*.py", "**/doctor.py", "*/cron/crontab/*.py"],
}
OLD_LEVELS = {name for name, value in vars(levels).items() if type(value) is int and value <= LOWEST_LEVEL}
OLD_LEVELS.discard("LOWEST_LEVEL")  # the check that refuses a lower level needs it
COMPARISONS = {
    ast.Lt: operator.lt, ast.LtE: operator.le, ast.Gt: operator.gt, ast.GtE: operator.ge,
    ast.Eq: operator.eq, ast.NotEq: operator.ne,
}  # fmt: skip


def needless_checks(source: str, load_module: Callable[[], object]) -> Iterator[ast.expr]:
    """Yield each constant of a level that every running cluster has, and each comparison whose result is certain."""

    def value_of(node: ast.expr) -> int | None:
        names = ast.unparse(node).split(".")
        found: Any = node.value if isinstance(node, ast.Constant) else None
        if all(map(str.isidentifier, names)):
            found = reduce(lambda owner, name: getattr(owner, name, None), names, load_module())
        return found if type(found) is int else None

    def is_certain(left: ast.expr, comparison: ast.cmpop, right: ast.expr) -> bool:
        compare = COMPARISONS.get(type(comparison))
        other = right if is_cluster_level(left) else left if is_cluster_level(right) else None
        if compare is None or other is None or name_of(other) == "LOWEST_LEVEL" or (bound := value_of(other)) is None:
            return False
        pairs = [(level, bound) if other is right else (bound, level) for level in range(LOWEST_LEVEL, 1_000)]
        return len({compare(*pair) for pair in pairs}) == 1

    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Compare(left, ops, others) if any(map(is_certain, [left, *others], ops, others)):
                yield node
            case ast.Name(name) | ast.Attribute(attr=name) if name in OLD_LEVELS and value_of(node) is not None:
                yield node


def name_of(node: ast.expr) -> object:
    """Return ``x`` for each of ``x``, ``one.x``, ``one["x"]`` and ``one.get("x")``."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(slice=ast.Constant(key)) | ast.Call(ast.Attribute(attr="get"), [ast.Constant(key), *_]):
            return key
    return None


def is_cluster_level(node: ast.expr) -> bool:
    """Return whether ``node`` is the level of a running cluster. ``context.level`` is that of a log entry instead."""
    return name_of(node) == "level" and ast.unparse(node) != "context.level"


def test_no_caller_checks_for_a_level_that_every_running_cluster_has() -> None:
    found = []
    for folder, pattern in ((ROOT / folder, one) for folder, patterns in CALLERS.items() for one in patterns):
        files = sorted(folder.glob(pattern))
        assert files, f"{pattern} matches nothing in {folder}"
        for file in files:
            source, module = file.read_text(encoding="utf-8"), ".".join(file.relative_to(folder).with_suffix("").parts)
            if any(word in source for word in ("level", *OLD_LEVELS)):
                checks = needless_checks(source, partial(import_module, module.removesuffix(".__init__")))
                found += [f"{file.relative_to(ROOT)}:{one.lineno}: {ast.unparse(one)}" for one in checks]
    assert found == []


@pytest.mark.parametrize(
    ("source", "is_needless"),
    [
        ("status.level >= 4", True),
        ("status.level >= LOWEST", True),
        ("0 < told.get('level', 0) < OWN", True),
        ("3 == told['level']", True),
        ("print(levels.HAS_QUOTA)", True),
        ("status.level > LOWEST", False),
        ("status.level < levels.NEWEST", False),
        ("status.level < LOWEST_LEVEL", False),  # the check that refuses to run on such a cluster
        ("context.level >= OWN", False),
    ],
)
def test_a_check_is_needless_if_all_running_clusters_give_the_same_result(source: str, is_needless: bool) -> None:
    module = SimpleNamespace(levels=levels, OWN=2, LOWEST=LOWEST_LEVEL, LOWEST_LEVEL=LOWEST_LEVEL)
    assert any(needless_checks(source, lambda: module)) == is_needless


def test_no_option_holds_a_cluster_below_the_lowest_level() -> None:
    assert config.cluster_options("/raft/a", {"max_level": LOWEST_LEVEL}).max_level == LOWEST_LEVEL
    with pytest.raises(InvalidOption, match=r"max_level.*Reach that level with 0\.12\.0"):
        config.cluster_options("/raft/a", {"max_level": LOWEST_LEVEL - 1})
