"""Tests the driver for ``tooz``. To run that library's own suite, use ``python -m tools.suites tooz``."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

pytest.importorskip("tooz", reason="needs the package tooz")

import tooz
from tooz.coordination import CoordinationDriver, GroupNotEmpty, LeaderElected, get_coordinator


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[CoordinationDriver, CoordinationDriver]]:
    address = f"tauraft:///tooz?preset=local&data_dir={tmp_path}"
    made = get_coordinator(address, b"host-1"), get_coordinator(address, b"host-2")
    for host in made:
        host.start()
    yield made
    for host in made:
        host.stop()


@pytest.mark.slow
def test_two_hosts_share_a_group_a_lock_and_a_leader(hosts: tuple[CoordinationDriver, CoordinationDriver]) -> None:
    one, other = hosts
    one.create_group(b"workers").get()
    one.join_group(b"workers", {"gpu": True}).get()
    assert other.get_members(b"workers").get() == {b"host-1"}
    assert other.get_member_capabilities(b"workers", b"host-1").get() == {"gpu": True}
    with pytest.raises(GroupNotEmpty):
        other.delete_group(b"workers").get()

    with one.get_lock(b"report"):
        assert not other.get_lock(b"report").acquire(blocking=False)
        assert not other.get_lock(b"report").acquire(timeout=timedelta(milliseconds=1))
    assert other.get_lock(b"report").acquire(blocking=False)

    elected: list[LeaderElected] = []
    for host in hosts:
        host.watch_elected_as_leader(b"workers", elected.append)
        host.run_watchers()
    assert [event.member_id for event in elected] == [b"host-1"]
    assert other.get_leader(b"workers").get() == b"host-1"


@pytest.mark.slow
def test_get_coordinator_refuses_an_unknown_option_in_the_address() -> None:
    with pytest.raises(tooz.ToozError, match="there is no option 'size'"):
        get_coordinator("tauraft:///tooz?size=3", b"host-1")


@pytest.mark.slow
def test_names_may_be_any_bytes() -> None:
    host, group = bytes(range(240, 256)), b"\xff\xfe"
    coordinator = get_coordinator("tauraft:///tooz?storage=memory&breakable=yes", host)
    coordinator.start()
    try:
        coordinator.create_group(group).get()
        coordinator.join_group(group).get()
        assert coordinator.get_groups().get() == [group]
        assert coordinator.get_members(group).get() == {host}
        coordinator.watch_elected_as_leader(group, lambda event: None)
        coordinator.run_watchers()
        assert coordinator.get_leader(group).get() == host
    finally:
        coordinator.stop()
