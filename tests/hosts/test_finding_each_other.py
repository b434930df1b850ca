"""Hosts form one cluster when they share only a key, a DNS name or a rendezvous node."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from tests.cluster.harness import Worker
from tests.hosts.network import Host, Hosts
from tests.polling import wait_until

pytestmark = pytest.mark.slow

KEY, NEW_KEY = "5c" * 32, "3a" * 32
MEMBERS = "sorted(member.host for member in cluster.members())"


def begin(host: Host, *discovery: str, **options: Any) -> Worker:
    host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
    given = {"preset": "regional", "listen": ["0.0.0.0:4001"], "data_dir": str(host.directory / "data"), **options}
    return host.begin(discovery=discovery, **given)


def are_one_cluster(workers: list[Worker]) -> bool:
    for worker in workers:
        worker.answer()
    wait_until(lambda: workers[0].ask(MEMBERS) == ["host1", "host2", "host3"], "all are members")
    workers[0].ask("cluster.kv.put('k', b'v')")
    return all(worker.ask("cluster.get('k') == b'v'") for worker in workers)


@pytest.mark.parametrize("network", ["plain", "IPv6 alone", "with containers"])
def test_three_hosts_with_one_key_find_each_other_on_their_network(hosts: Hosts, network: str) -> None:
    listen = ["0.0.0.0:4001"]
    if network == "IPv6 alone":
        hosts.have_ipv6_alone()
        listen = ["[::]:4001"]
    elif network == "with containers":
        hosts.have_containers()
    assert are_one_cluster([begin(host, "lan", listen=listen) for host in hosts.hosts])


def test_hosts_whose_network_comes_up_late_find_each_other(hosts: Hosts) -> None:
    """At boot, a service may start before the network is up."""
    hosts.plug_out(*hosts.hosts)
    workers = [begin(host, "lan", expect=3) for host in hosts.hosts]
    time.sleep(3)
    hosts.plug_in(*hosts.hosts)
    assert are_one_cluster(workers)


def test_a_host_that_starts_late_finds_the_cluster_on_its_network(hosts: Hosts) -> None:
    early = [begin(host, "lan", expect=2) for host in hosts.hosts[:2]]
    for worker in early:
        worker.answer()
    time.sleep(3)
    late = begin(hosts[2], "lan")
    late.answer()
    wait_until(lambda: late.ask(MEMBERS) == ["host1", "host2", "host3"], "it is a member of theirs")


def test_a_host_with_only_the_new_key_discovers_members_that_rotated_to_it(hosts: Hosts) -> None:
    def write(host: Host, *keys: str) -> str:
        file = host.directory / "members.key"
        file.write_text("\n".join(keys))
        return str(file)

    early = [begin(host, "lan", key_file=write(host, KEY), expect=2) for host in hosts.hosts[:2]]
    for worker in early:
        worker.answer()

    def change(*keys: str) -> None:
        for host in hosts.hosts[:2]:
            write(host, *keys)
        accepted = "[len(member.keys) for member in cluster.member_keys()]"
        wait_until(lambda: early[0].ask(accepted) == [len(keys)] * 2, "both have these keys")

    change(KEY, NEW_KEY)
    change(NEW_KEY)
    late = begin(hosts[2], "lan", key_file=write(hosts[2], NEW_KEY))
    late.answer()
    wait_until(lambda: late.ask(MEMBERS) == ["host1", "host2", "host3"], "it is a member of theirs")


def test_hosts_find_each_other_by_one_shared_dns_name(hosts: Hosts) -> None:
    """The name is only in the hosts files. No name server is running."""
    assert are_one_cluster([begin(host, "dns:app.internal:4001", expect=3) for host in hosts.hosts])


def test_the_pods_of_a_stateful_set_find_each_other_by_their_headless_service(hosts: Hosts) -> None:
    """Each pod has its own full name in its hosts file. The name server has the service's A and SRV records."""
    service = "app.default.svc.cluster.local"
    records = {f"_tauraft._tcp.{service} SRV": [f"0 0 4001 app-{n}.{service}." for n in range(3)]}
    records |= {f"app-{n}.{service} A": [host.ip] for n, host in enumerate(hosts.hosts)}
    for number, host in enumerate(hosts.hosts):
        names = f"127.0.0.1 localhost\n{host.ip} app-{number}.{service} {host.name}\n"
        (host.directory / "hosts").write_text(names)
        (host.directory / "resolver").write_text(
            f"nameserver {hosts[0].ip}\nsearch default.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n"
        )
    hosts[0].start(["-m", "tests.hosts.name_server", json.dumps(records)]).line()
    assert are_one_cluster([begin(host, "dns", expect=3) for host in hosts.hosts])


def test_hosts_find_each_other_through_a_rendezvous_node_of_another_namespace(hosts: Hosts) -> None:
    begin(hosts[0], namespace="/raft/other", data_dir=str(hosts[0].directory / "other")).answer()
    assert are_one_cluster(
        [
            begin(host, "rendezvous:host1:4001", listen=[f"0.0.0.0:{port}"])
            for host, port in zip(hosts.hosts, (4002, 4001, 4001), strict=True)
        ]
    )
