"""Tests what each trouble allows a replica to do."""

from __future__ import annotations

import re
from dataclasses import fields
from itertools import combinations
from pathlib import Path

import pytest

from tauraft.errors import PluginMissing
from tauraft.server.replica.condition import Condition, Trouble, condition_of
from tauraft.server.state_machine import Difference, Verdict
from tests.server.replica.cluster import Cluster

# The columns are ``Availability.answers_commands`` and the fields of ``Condition``. An x marks those in which the replica
# differs from a healthy one.
TABLE = """
                    commands trusted stale lead snapshot doubt differed whole save digests backup versions
DISK_FULL           x        .       .     .    .        .     .        .     .    .       .      .
SPLIT               x        x       x     .    .        x     .        x     x    x       x      x
PLUGIN_MISSING      x        .       x     x    .        .     .        x     .    .       x      x
RESYNCING           .        .       .     x    .        x     .        x     x    x       x      x
LOADING             .        .       x     x    .        x     .        x     x    x       x      x
RESULTS_DIFFER      x        x       x     .    x        .     x        .     x    x       .      .
REPLAYING           .        .       .     .    x        x     .        x     x    x       x      x
TAIL_UNAPPLIED      .        .       .     .    .        .     .        .     .    .       .      x
STAGED_ROWS_MISSING .        .       .     .    x        x     .        x     x    x       x      x
WITHIN_ENTRY        .        .       .     .    .        .     .        x     .    x       x      .
DISSOLVED           .        .       .     .    .        .     .        .     .    .       x      .
"""
FIELDS = [field.name for field in fields(Condition)]
ROWS = {Trouble[name]: marks for name, *marks in map(str.split, TABLE.splitlines()[2:])}
RESTRICTED = {
    trouble: {field for field, mark in zip(FIELDS, marks[1:], strict=True) if mark == "x"}
    for trouble, marks in ROWS.items()
}
WITHOUT_COMMANDS = Trouble(sum(trouble.value for trouble, marks in ROWS.items() if marks[0] == "x"))


def restrictions(condition):
    negative = ("snapshot_refusal", "is_in_doubt", "has_differed")
    return {name for name in FIELDS if bool(getattr(condition, name)) == (name in negative)}


def test_a_healthy_replica_may_do_everything():
    replica = Cluster("abc").start().elect("a")
    assert restrictions(replica.availability.condition) == set() and replica.availability.suspension is None


@pytest.mark.parametrize("trouble", Trouble)
def test_each_trouble_restricts_what_the_table_says(trouble):
    assert restrictions(condition_of(trouble)) == RESTRICTED[trouble]


def test_a_second_trouble_never_lifts_a_restriction():
    for one, other in combinations(Trouble, 2):
        assert restrictions(condition_of(one | other)) == RESTRICTED[one] | RESTRICTED[other]


CAUSES = {
    Trouble.DISK_FULL: lambda replica: setattr(replica.output.full_disk, "reason", "/data"),
    Trouble.SPLIT: lambda replica: replica.applying.compare_with_majority(Verdict(1, b"")),
    Trouble.PLUGIN_MISSING: lambda replica: replica.applying.stop(PluginMissing("it is not installed")),
    Trouble.RESYNCING: lambda replica: replica.applying.resync("tauraft.kv"),
    Trouble.RESULTS_DIFFER: lambda replica: setattr(replica.machine.receipts, "difference", Difference(1, "rows")),
}


@pytest.mark.parametrize("trouble", [one for one in Trouble if one in CAUSES or one & WITHOUT_COMMANDS])
def test_a_leader_serves_and_leads_as_its_condition_says(trouble):
    replica = Cluster("abc").start().elect("a")
    CAUSES[trouble](replica)
    condition = replica.availability.condition
    assert condition == condition_of(trouble)
    assert replica.roster.is_leader == condition.may_lead
    assert replica.availability.answers_commands == (trouble not in WITHOUT_COMMANDS)


def test_the_architecture_page_follows_the_conditions():
    page = (Path(__file__).parents[3] / "docs/internals/architecture.md").read_text(encoding="utf-8")
    rows = [line.split(" | ") for line in page.splitlines() if re.match(r"\| `[A-Z_]+`", line)]
    assert rows
    for names, _, *answers, _ in rows:
        troubles = Trouble(sum(Trouble[name].value for name in re.findall(r"`(\w+)`", names)))
        condition = condition_of(troubles)
        allowed = not troubles & WITHOUT_COMMANDS, condition.serves_stale, condition.may_lead, condition.may_back_up
        assert answers == ["yes" if one else "no" for one in allowed], names
