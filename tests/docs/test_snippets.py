"""Every piece of code in the pages runs, is checked by a type checker, or is a command that exists.

- ``python`` fences run in the order of the page, as one module. ``cluster`` is a started in-memory cluster that
  belongs to this page. A line that ends in ``# -> text`` is an expression whose ``repr`` must be that text.
- ``<!-- program -->`` marks a complete program. It runs in a module of its own, without ``cluster``.
- ``<!-- output -->`` marks a ``text`` fence that shows what the preceding ``python`` fence prints. The two must be
  equal, except for a number that follows the word "token" or "revision".
- ``<!-- file: name.py -->`` marks a file of that name, which later fences may import.
- ``<!-- typed -->`` marks code that needs several hosts or runs forever. It is only type-checked (tests/typing).
- ``<!-- from: path -->`` marks an excerpt. It is not run, and must appear in that file, apart from its indentation.
- ``sql`` fences are sent to the page's cluster, and must return at least one row.
- In ``console`` fences, each ``$ tauraft ...`` must name commands and options that exist.
- ``toml`` fences must be accepted as a configuration file.
"""

from __future__ import annotations

import ast
import io
import re
import shlex
import sys
import textwrap
import threading
from collections.abc import Iterator
from contextlib import redirect_stdout
from itertools import takewhile
from pathlib import Path
from types import ModuleType
from typing import Any

import click
import pytest

import tauraft
from tauraft import config
from tauraft.cli.main import root
from tauraft.util.user_input import is_injected
from tests.docs.pages import DOCS, PAGES, ROOT, Snippet, named, on_each, snippets

RUN = [ROOT / "README.md", *(page for page in PAGES if DOCS in page.parents and snippets(page, "python", "sql"))]


@pytest.fixture
def cluster(page: Path) -> Iterator[tauraft.Cluster]:
    with tauraft.Cluster("/raft/pages", storage="memory", label="pages", timeout=60) as cluster:
        # With storage in memory, history is recorded only from the first query on. That query starts a process.
        if snippets(page, "sql") or any(re.search(r"\.(sql|as_of)\b", one.text) for one in snippets(page, "python")):
            cluster.sql("SELECT 1")
        yield cluster


@pytest.mark.slow
@pytest.mark.usefixtures("own_shared_clusters")
@pytest.mark.parametrize("page", RUN, ids=named)
def test_the_code_of_a_page_runs(
    page: Path, cluster: tauraft.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    monkeypatch.setenv("TAURAFT_STORAGE", "memory")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.syspath_prepend(ROOT / "examples" / "acme_tickets" / "src")
    # Register the module in sys.modules, because the classes that a page declares are looked up by module name.
    module = ModuleType(f"page_{page.stem.replace('-', '_')}")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    vars(module).update(tauraft=tauraft, cluster=cluster, _told=told)
    before = set(threading.enumerate())
    printed = ""
    for snippet in snippets(page, "python", "sql", "text"):
        if snippet.language == "text":
            if snippet.mark == "output":
                assert without_counters(printed) == without_counters(snippet.text), f"{snippet.where}:\n{printed}"
            continue
        printed = ""
        if snippet.mark in ("typed", "from"):
            continue
        if snippet.mark == "file":
            (tmp_path / snippet.note).write_text(snippet.text, encoding="utf-8")
        elif snippet.language == "sql":
            assert len(cluster.sql(snippet.text)) > 0, f"{snippet.where}: no row"
        else:
            printed = run(snippet, {"__name__": "__main__"} if snippet.mark == "program" else vars(module))
    left = [thread.name for thread in set(threading.enumerate()) - before if not thread.daemon]
    assert left == [], "threads that the page leaves running"


def without_counters(output: str) -> str:
    """Mask tokens and revisions, which depend on how many commands the cluster ran in the background."""
    return re.sub(r"\b(token|revision) \d+\b", r"\1 N", output)


def run(snippet: Snippet, module: dict[str, Any]) -> str:
    """Run the snippet in the given namespace, and return what it printed."""
    lines = snippet.text.splitlines()
    tree = Expectations(lines, snippet.where).visit(ast.parse(snippet.text, snippet.where))
    # Make the line numbers in a traceback match those of the page.
    ast.increment_lineno(tree, snippet.line)
    with redirect_stdout(io.StringIO()) as output:
        exec(compile(ast.fix_missing_locations(tree), str(snippet.page), "exec"), module)
    return output.getvalue()


class Expectations(ast.NodeTransformer):
    """Rewrites each ``expression  # -> text`` into a comparison of the expression's ``repr`` with the text."""

    def __init__(self, lines: list[str], where: str) -> None:
        self._lines = lines
        self._where = where

    def visit_Expr(self, node: ast.Expr) -> ast.AST:
        assert node.end_lineno is not None
        _, arrow, text = self._lines[node.end_lineno - 1].partition("  # -> ")
        if not arrow:
            return node
        call = ast.Call(
            ast.Name("_told", ast.Load()),
            [node.value, ast.Constant(text.strip()), ast.Constant(f"{self._where} + {node.end_lineno}")],
            [],
        )
        return ast.copy_location(ast.Expr(call), node)


def told(value: Any, text: str, where: str) -> None:
    assert repr(value) == text, where


def test_a_wrong_result_comment_fails_its_snippet() -> None:
    snippet = Snippet(DOCS / "x.md", 1, "python", "if True:\n    1 + 1  # -> 3\n")
    with pytest.raises(AssertionError):
        run(snippet, {"_told": told})


def test_only_tokens_and_revisions_may_differ_from_the_output_shown() -> None:
    printed = run(Snippet(DOCS / "x.md", 1, "python", "print('report 1, token', 6 * 7)\n"), {})
    assert without_counters(printed) == without_counters("report 1, token 9\n")
    assert without_counters(printed) != without_counters("report 2, token 42\n")
    assert without_counters(printed) != without_counters("report 1, token None\n")


@pytest.mark.parametrize(
    "snippet",
    [snippet for page in PAGES for snippet in snippets(page, "python", "text") if snippet.mark == "from"],
    ids=lambda snippet: snippet.where,
)
def test_an_excerpt_appears_in_its_file(snippet: Snippet) -> None:
    source = "\n" + (ROOT / snippet.note).read_text(encoding="utf-8")
    assert any("\n" + textwrap.indent(snippet.text, indent) in source for indent in ("", "    "))


COMMANDS = [
    (snippet, line)
    for page in PAGES
    for snippet in snippets(page, "console")
    for line in snippet.text.replace("\\\n", " ").splitlines()
    if line.startswith(("$ tauraft ", "$ python -m tauraft "))
]


@pytest.mark.parametrize(("snippet", "line"), COMMANDS, ids=[f"{s.where} {line}" for s, line in COMMANDS])
def test_every_documented_command_line_parses(snippet: Snippet, line: str) -> None:
    words = shlex.split(line.removeprefix("$ ").removeprefix("python -m "), comments=True)[1:]
    words = list(takewhile(lambda word: word not in ("|", "&", "&&"), words))
    if words == ["--version"]:
        return
    context = root.make_context("tauraft", words)
    command: click.Command = root
    while isinstance(command, click.Group):
        name, found, words = command.resolve_command(context, [*context._protected_args, *context.args])
        assert found is not None, line
        context = found.make_context(name, words, parent=context)
        command = found


@pytest.mark.parametrize(
    "snippet", [snippet for page in PAGES for snippet in snippets(page, "toml")], ids=lambda snippet: snippet.where
)
def test_every_documented_options_file_is_accepted(
    snippet: Snippet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("tauraft.toml").write_text(snippet.text, encoding="utf-8")
    Path("app.key").write_text("5a" * 32, encoding="utf-8")  # the key file that the pages name
    config.cluster_options("/raft/x", {})


@on_each(PAGES)
def test_every_documented_environment_variable_exists(page: Path) -> None:
    options = set(config._CHECKS) - {"plugins"}
    known = {f"TAURAFT_{option.upper()}" for option in options} | config.OTHER_VARIABLES
    text = textwrap.dedent(page.read_text(encoding="utf-8"))
    unknown = set(re.findall(r"\bTAURAFT_[A-Z_]+[A-Z]\b", text)) - known
    assert not [name for name in unknown if not is_injected(name, {name: "1"})]


@on_each(PAGES)
def test_every_documented_tauraft_class_exists(page: Path) -> None:
    """Checks each name such as ``tauraft.Lock``, both in prose and in code."""
    text = re.sub(
        r"^```(?:toml|console|text)\n.*?^```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE
    )
    names = set(re.findall(r"(?<![\w/.])tauraft\.([A-Z]\w+)\b", text))
    assert {name for name in names if not hasattr(tauraft, name)} == set()
