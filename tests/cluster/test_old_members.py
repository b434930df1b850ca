"""Tests that members of releases before the previous one are refused by name. Covers: SAFETY 27."""

import pytest

from tauraft.facade.version_checks import LEVEL_WAIT_S
from tests.cluster.harness import WorkerError
from tests.cluster.release_trees import of_tree, tree_of

pytestmark = pytest.mark.slow
STEP = "A rolling upgrade works only from tauraft 0.11.0"


@pytest.mark.parametrize("release", ["4f0184d", pytest.param("05bfb68", marks=pytest.mark.soak)])
def test_a_rolling_upgrade_from_an_older_release_is_refused_and_can_be_undone(processes, tmp_path, release):
    old = of_tree(processes, tree_of(release, tmp_path / "released"))
    members = [old.begin(data_dir=str(tmp_path / f"d{number}"), expect=3, label=f"m{number}") for number in range(3)]
    for member in members:
        member.answer()
    members[0].ask("cluster.kv.put('kept', b'yes') and None")
    members[0].end()
    with pytest.raises(WorkerError, match=rf"too old.*: .*\(m[12]\), .*\(m[12]\)\. {STEP}"):
        processes.begin(**members[0].begun).answer(2 * LEVEL_WAIT_S)
    assert old.again(members[0]).ask("cluster.get('kept')") == "yes"


def test_a_client_refuses_a_node_that_cannot_report_its_level(processes, tmp_path):
    old = of_tree(processes, tree_of("05bfb68", tmp_path / "released"))
    member = old.node(data_dir=str(tmp_path / "d"), expect=1)
    with pytest.raises(
        WorkerError, match=rf"{member.ask('cluster.peer_id')[-6:]}\) runs tauraft 0.6.0 or earlier. {STEP}"
    ):
        processes.node(kind="Client", data_dir=str(tmp_path / "d"))
