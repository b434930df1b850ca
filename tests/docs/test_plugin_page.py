"""The plugin reference agrees with the code. ``test_snippets.py`` runs its examples and those of the guide."""

from __future__ import annotations

import importlib
import re
import sys
import typing
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from uuid import UUID

import pytest

from tauraft import limits
from tauraft.fsm.codecs.resolve import has_order, schema_of
from tauraft.server.sql.columns import sql_type
from tauraft.testing import check_fsm
from tests.docs.pages import DOCS, section, snippets, table

PAGE = DOCS / "reference/plugin-reference.md"


class Colour(StrEnum):
    RED = "red"


@dataclass(frozen=True, order=True)
class Card:
    number: str


@dataclass(frozen=True)
class Cash:
    currency: str


NAMES = vars(typing) | {
    kind.__name__: kind for kind in (Mapping, date, datetime, time, timedelta, Decimal, UUID, Colour, Card, Cash)
}


@pytest.mark.parametrize("row", table(section(PAGE, "Types").partition("\n- ")[0]), ids=lambda row: row[0])
def test_the_table_of_types_is_right(row: list[str]) -> None:
    python, sql, can_be_key, _ = row
    schema = schema_of(eval(python.split("`")[1], NAMES))
    assert re.sub(r"^STRUCT\(.*\)$", "STRUCT", sql_type(schema).name) == sql.strip("`")
    assert can_be_key == ("yes" if has_order(schema) else "no")


def test_the_size_limits_are_right() -> None:
    stated = {what: limit for what, limit, _ in table(section(PAGE, "Limits"))}
    assert stated["A command, a row"] == f"{limits.MAX_COMMAND_BYTES >> 20} MiB" == f"{limits.MAX_ROW_BYTES >> 20} MiB"
    assert stated["A key"] == f"{limits.MAX_KEY_BYTES >> 10} KiB"
    assert stated["An answer"] == f"{limits.MAX_ANSWER_BYTES >> 20} MiB"
    assert stated["Samples from `measurements`"] == f"{limits.MAX_MEASUREMENTS:,}"


@pytest.mark.slow
def test_the_state_machine_with_holds_is_deterministic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (code,) = [one.text for one in snippets(DOCS / "plugins/custom-holds.md", "python") if "class Devices(" in one.text]
    (tmp_path / "acme_devices.py").write_text(code, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        check_fsm(importlib.import_module("acme_devices").Devices, examples=30, unreached="raise")
    finally:
        sys.modules.pop("acme_devices", None)
