"""Deploys the first example of docs/plugins/plugin-versions.md on three real members."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.docs.members import Members
from tests.docs.recipes import recipe_text

NAMES = ("a", "b", "c")
FIRST_RELEASE = recipe_text("plugins/plugin-versions.md", "count * 10")
SECOND_RELEASE = recipe_text("plugins/plugin-versions.md", "count * 12").partition("with SimulatedCluster")[0]


class Kiosks(Members):
    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__("/raft/kiosk", directory)
        self._monkeypatch = monkeypatch
        self._module: Any = None

    def deploy(self, source: str, *names: str) -> None:
        """Start these members with the plugin in ``source``."""
        self._module = ModuleType("acme_kiosk")
        self._monkeypatch.setitem(sys.modules, "acme_kiosk", self._module)
        exec(source, vars(self._module))
        self.start(*names, plugins=[self._module.Kiosk])

    def order(self, id: str) -> int:
        """Order one item, and return its price."""
        return self.running["a"].submit(self._module.Kiosk.order(id, 1))

    def totals(self) -> list[dict[str, int]]:
        """Return the rows as each member has them."""
        for member in self.running.values():
            member.kv.get("any")  # makes the member catch up, which ``browse`` does not
        return [{row["key"]: row["value"] for row in one.browse("acme_kiosk_totals")} for one in self.running.values()]


@pytest.fixture
def kiosks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Kiosks]:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    with closing(Kiosks(tmp_path, monkeypatch)) as kiosks:
        kiosks.deploy(FIRST_RELEASE, *NAMES)
        yield kiosks


@pytest.mark.slow
@pytest.mark.parametrize("steps", [[NAMES], [(name,) for name in NAMES]], ids=["all at once", "one at a time"])
def test_an_edit_changes_only_later_orders(kiosks: Kiosks, steps: list[tuple[str, ...]]) -> None:
    prices = {}
    for names in steps:
        prices[names[0]] = kiosks.order(names[0])
        kiosks.close(*names)
        kiosks.deploy(SECOND_RELEASE, *names)
    assert (prices["a"], kiosks.order("last")) == (10, 12)
    assert kiosks.totals() == [prices | {"last": 12}] * 3
