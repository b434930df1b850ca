"""Tests that members of releases before the previous one are named, and that no program starts beside them. Covers: SAFETY 27."""

import re

import pytest

from tests.cluster.harness import WorkerError
from tests.cluster.release_trees import of_tree, tree_of
from tests.polling import wait_until

pytestmark = pytest.mark.slow
STEP = "A rolling upgrade works only from tauraft 0.12.0"


@pytest.mark.parametrize("release", ["762457d", pytest.param("4f0184d", marks=pytest.mark.soak)])
def test_a_rolling_upgrade_from_an_older_release_serves_nobody_and_can_be_undone(processes, tmp_path, release):
    old = of_tree(processes, tree_of(release, tmp_path / "released"))
    members = [old.begin(data_dir=str(tmp_path / f"d{number}"), expect=3, label=f"m{number}") for number in range(3)]
    for member in members:
        member.answer()
    members[0].ask("cluster.kv.put('kept', b'yes') and None")
    members[0].end()
    new = processes.begin(**members[0].begun)
    named = rf"have not announced: .*\(m[12]\), .*\(m[12]\)\. {STEP}"
    wait_until(lambda: re.search(named, new.errors), "the log names the old members", timeout_s=120)
    new.kill()
    assert old.again(members[0]).ask("cluster.get('kept')") == "yes"


@pytest.mark.parametrize("release", ["762457d", "05bfb68"])  # the second does not know the question for its level
def test_a_client_refuses_an_old_member(processes, tmp_path, release):
    of_tree(processes, tree_of(release, tmp_path / "released")).node(data_dir=str(tmp_path / "d"), expect=1)
    with pytest.raises(WorkerError, match=rf"below level 8\. {STEP}"):
        processes.node(kind="Client", data_dir=str(tmp_path / "d"))
