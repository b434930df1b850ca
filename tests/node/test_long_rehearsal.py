"""Tests an upgrade whose rehearsal takes longer than the leader may rely on the voters' clock readings."""

from __future__ import annotations

import time

import pytest

import tauraft
from tauraft.fsm import FSM, Context, Table, answers, applies
from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import WALL_BOUND_NS
from tauraft.server.state_machine.upgrades.conversion import Conversion
from tests.polling import wait_until

pytestmark = pytest.mark.slow


class Sizes(FSM, name="acme.sizes"):
    sizes: Table[int, int]

    @applies
    def fill(self, context: Context) -> None:
        self.sizes[0] = 1

    @answers
    def size(self) -> int:
        return self.sizes[0]


class SizesV2(Sizes, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        self.sizes[0] = 1_024


def test_a_long_rehearsal_is_not_repeated(tmp_path, monkeypatch):
    rehearse, rehearsals = Conversion.rehearse, []

    def rehearse_slowly(conversion, *arguments):
        rehearsals.append(arguments)
        if len(rehearsals) == 1:
            time.sleep(1.1 * WALL_BOUND_NS / SECOND_NS)
        rehearse(conversion, *arguments)

    monkeypatch.setattr(Conversion, "rehearse", rehearse_slowly)
    options = {"data_dir": tmp_path, "discovery": [], "expect": 1, "timeout": 60}
    with tauraft.Cluster("/raft/sizes", plugins=[Sizes], **options) as cluster:
        cluster.submit(Sizes.fill())
    with tauraft.Cluster("/raft/sizes", plugins=[Sizes, SizesV2], **options) as cluster:
        wait_until(lambda: cluster.query(Sizes.size()) == 1_024, "the plugin is upgraded")
    assert len(rehearsals) == 1
