"""The programs of the README and of docs/operations/running.md form one cluster on three hosts, and keep it running.

The programs run as printed, except that their absolute paths are moved into each test host's directory.
"""

from __future__ import annotations

import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.cluster.harness import Worker
from tests.docs.pages import DOCS, ROOT, snippets
from tests.hosts.network import Host, Hosts
from tests.polling import wait_until
from tools.quick_python import run

pytestmark = pytest.mark.slow

README, RUNNING = ROOT / "README.md", DOCS / "operations/running.md"
INSIDE_THE_LOCK = "only one host is here at a time"


def documented(page: Path, note: str) -> str:
    """Return the program that is marked with ``note`` in ``page``."""
    (program,) = (one.text for one in snippets(page, "python") if one.note == note)
    return program


def documented_command(page: Path, beginning: str) -> str:
    """Return the first command with this beginning that ``page`` shows, either in a block or within a sentence."""
    text = page.read_text(encoding="utf-8").replace("\\\n", " ")
    found = re.search(rf"(?:\$ |`)({re.escape(beginning)}[^`\n]*)", text)
    assert found is not None
    return found[1]


def on(host: Host, text: str) -> str:
    return re.sub(r"/etc/app|/var/lib/app", rf"{host.directory}\g<0>", text)


def distribute_key(hosts: Hosts, page: Path) -> None:
    """Create the key as ``page`` says, and give each host that key and the directories that the programs name."""
    command = shlex.split(documented_command(page, "tauraft key new"))
    run([sys.executable, "-m", *command], cwd=hosts[0].directory, timeout=60).check_returncode()
    key = hosts[0].directory / command[-1]
    for host in hosts.hosts:
        for path in ("/etc/app", "/var/lib/app"):
            Path(on(host, path)).mkdir(parents=True)
        for copy in {host.directory / key.name, Path(on(host, "/etc/app/tauraft.key"))} - {key}:
            shutil.copy(key, copy)


def assert_scripts_share_one_cluster(hosts: Hosts, members: list[Worker], script: str, first_number: int = 1) -> None:
    """Run ``script`` on every host. Each run must get a number of its own and exit, while the members keep running."""
    runs = [host.script(script) for host in hosts.hosts]
    assert {one.line() for one in runs} == {f"Writing report {first_number + later}" for later in range(3)}
    assert [one.end() for one in runs] == [0, 0, 0]
    assert all(member.is_alive() for member in members)


def test_the_program_of_the_readme_forms_one_cluster_in_which_scripts_take_the_lock(hosts: Hosts) -> None:
    distribute_key(hosts, README)
    program = documented(README, "three hosts and one key")
    members = [host.script(program) for host in hosts.hosts]
    assert {member.line() for member in members} == {f"Writing report {number}" for number in (1, 2, 3)}

    # The README tells a script to open a client in place of the member. This one does the same work, and exits.
    found = re.search(r"`(tauraft\.Client\(.*?\))`", README.read_text(encoding="utf-8"))
    assert found is not None
    script = re.sub(r"tauraft\.Cluster\([^)]*\)", found[1], program).replace("cluster.wait_until_stopped()", "")
    assert_scripts_share_one_cluster(hosts, members, script, first_number=4)


def test_hosts_that_ran_alone_before_the_readmes_program_wait_until_one_cluster_is_kept(hosts: Hosts) -> None:
    first = "import tauraft\nwith tauraft.Cluster('/raft/app') as cluster:\n    cluster.counter('reports').add(1)"
    assert [alone.end() for alone in [host.script(first) for host in hosts.hosts]] == [0, 0, 0]
    distribute_key(hosts, README)
    members = [host.script(documented(README, "three hosts and one key")) for host in hosts.hosts]
    wait_until(lambda: all("no clients are served" in one.errors for one in members), "each says why it waits")

    def ids() -> list[str]:
        return re.findall(r"SplitBrain: .* this one \((\w+)\)", members[0].errors)

    wait_until(lambda: len(ids()) == 2, "the first host has met both others")
    assert hosts[0].start(["-m", "tauraft", "-n", "/raft/app", "heal", "--keep", ids()[0]]).end() == 0
    assert len({member.line() for member in members}) == 3


def test_the_program_for_a_local_network_forms_one_cluster_even_if_the_hosts_miss_each_other_at_first(
    hosts: Hosts,
) -> None:
    distribute_key(hosts, RUNNING)
    hosts.change(cuts=[[one, other] for one in range(3) for other in range(3) if one != other])
    members = [host.script(documented(RUNNING, "three hosts and one key")) for host in hosts.hosts]
    wait_until(
        lambda: all("1 of 3 expected nodes" in member.errors or not member.is_alive() for member in members),
        "each member waits for the other two",
        timeout_s=30,
    )
    assert all(member.is_alive() for member in members), "a program has run to its end without the other hosts"

    hosts.heal()
    # Multicast queries become rarer while they go unanswered.
    assert [member.line(60) for member in members] == [INSIDE_THE_LOCK] * 3
    assert_scripts_share_one_cluster(hosts, members, documented(RUNNING, "it needs a running member"))


def test_the_program_with_fixed_addresses_forms_one_cluster(hosts: Hosts) -> None:
    distribute_key(hosts, RUNNING)
    members = [host.script(on(host, documented(RUNNING, "three hosts"))) for host in hosts.hosts]
    assert [member.line() for member in members] == [INSIDE_THE_LOCK] * 3

    for host in hosts.hosts:
        host.environment["TAURAFT_DATA_DIR"] = on(host, "/var/lib/app/tauraft")
    assert_scripts_share_one_cluster(hosts, members, documented(RUNNING, "it needs a running member"))


def test_the_command_for_a_node_in_its_own_process_forms_one_cluster(hosts: Hosts) -> None:
    distribute_key(hosts, RUNNING)
    command = documented_command(RUNNING, "tauraft up /raft/app --data-dir")
    members = [host.start(["-m", *shlex.split(on(host, command))]) for host in hosts.hosts]
    assert all(member.line().startswith("/raft/app is up") for member in members)

    for host in hosts.hosts:
        host.environment["TAURAFT_DATA_DIR"] = on(host, "/var/lib/app/tauraft")
    assert_scripts_share_one_cluster(hosts, members, documented(RUNNING, "it needs a running member"))
