"""Upgrades three members and their clients from the previous release, one by one, while all of them work."""

import pytest

from tauraft.server.state_machine.levels import NEWEST
from tests.cluster.release_trees import of_tree, tree_of
from tests.cluster.upgrade_load import notes
from tests.polling import wait_until
from tests.released.releases import LEVELS, PREVIOUS

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]
WRITES_BETWEEN_STEPS = 300


def test_a_rolling_upgrade_loses_no_write_item_or_tick(processes, tmp_path):
    released, records = of_tree(processes, tree_of(PREVIOUS, tmp_path / "released")), tmp_path / "records"
    records.mkdir()

    def busy(worker):
        worker.ask(f"__import__('tests.cluster.upgrade_load', fromlist=['']).run(cluster, {str(records)!r})")
        return worker

    def work_for_a_while():
        enough = len(notes(records, "written")) + WRITES_BETWEEN_STEPS
        wait_until(lambda: len(notes(records, "written")) >= enough, "the writes go on", timeout_s=60)

    members = [busy(member) for member in released.nodes(3, expect=3)]
    clients = [busy(released.node(kind="Client", data_dir=member.begun["data_dir"])) for member in members]
    assert members[0].ask("cluster.status().level") == LEVELS[PREVIOUS]
    # One client is upgraded before its member, one after it, and one only when the level has risen.
    for workers, number in (clients, 0), (members, 0), (members, 1), (clients, 1), (members, 2), (clients, 2):
        work_for_a_while()
        if workers is members:
            assert members[number].ask("cluster.can_stop(wait=25).can_stop")
        elif number == 2:
            wait_until(lambda: members[0].ask("cluster.status().level") == NEWEST, "the level rises")
            work_for_a_while()
        assert workers[number].end() == 0
        workers[number] = busy(processes.again(workers[number]))
    work_for_a_while()
    (records / "stop").touch()

    def missing_ticks():
        ticks = set(map(int, notes(records, "ticks")))
        return set(range(min(ticks), max(ticks))) - ticks

    wait_until(
        lambda: set(notes(records, "queued")) <= set(notes(records, "done")), "every item is done", timeout_s=120
    )
    wait_until(lambda: not missing_ticks(), "every tick has run", timeout_s=60)
    written, holds = {f"load/{name}" for name in notes(records, "written")}, list(map(int, notes(records, "holds")))
    for member in members:
        assert written <= set(member.ask("list(cluster.kv.keys('load/'))"))
    assert holds == sorted(holds) and len(set(holds)) > 20
    assert not any("Traceback" in worker.errors for worker in processes.workers)
    print({kind: len(set(notes(records, kind))) for kind in ("written", "queued", "done", "holds", "ticks")})
