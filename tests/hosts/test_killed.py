"""Runs a few rounds of the programs in this folder that kill or restart processes on three hosts."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.hosts import network
from tests.hosts.beats import Beats
from tests.hosts.releases import Round, make_trees
from tests.hosts.sites import Sites
from tests.hosts.updates import ASKED_EVERY_S, How, Updated
from tests.hosts.zookeeper import Programs, expected

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _needs_test_hosts() -> None:
    if network.why_not():
        pytest.skip(network.why_not())


def test_each_tick_of_celerys_beat_is_sent_though_beats_are_killed(tmp_path: Path) -> None:
    pytest.importorskip("celery", reason="needs the package celery")
    here = Beats(tmp_path, seed=4)
    try:
        here.begin(has_worker=True)
        for _ in range(2):
            here.round()
        here.check()
    finally:
        here.end()


def test_a_zookeeper_program_gets_correct_results_though_its_processes_are_killed(tmp_path: Path) -> None:
    pytest.importorskip("kazoo", reason="needs the package kazoo")
    here = Programs(tmp_path, "tauraft", jobs=40, seed=1)
    try:
        here.begin()
        for _ in range(2):
            here.round()
        assert here.results(40) == expected(40)
    finally:
        here.end()


def test_six_workers_of_a_site_migrate_its_database_once_though_one_is_killed_in_the_middle(tmp_path: Path) -> None:
    pytest.importorskip("django", reason="needs the package django")
    here = Sites(tmp_path, seed=1)
    try:
        here.begin()
        here.round(kills=1)
    finally:
        here.end()


@pytest.mark.parametrize("how", ASKED_EVERY_S)
def test_clients_see_no_error_while_all_nodes_are_restarted_one_after_another(tmp_path: Path, how: How) -> None:
    here = Updated(tmp_path, how, pause_s=0.05)
    try:
        here.begin()
        here.update()
        here.check()
    finally:
        here.end()


@pytest.mark.timeout(300)  # needs 20 s of CPU time, which takes much longer on a busy machine
def test_applications_work_while_their_members_are_updated_to_this_release_and_to_the_next(tmp_path: Path) -> None:
    trees = make_trees(tmp_path)
    here = Round(tmp_path / "round", trees, seed=1)
    try:
        here.begin()
        here.update(trees.released, trees.next)
        here.check()
    finally:
        here.end()
