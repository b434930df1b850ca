"""Fencing tokens and ids keep growing across restores and recoveries."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest

from tauraft.engine.engine import SystemClock
from tests.node.single_host import Host
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("old_levels")]


def assert_grows(issued):
    for (token, *ids), (next_token, *next_ids) in pairwise(issued):
        assert next_token > token + 3
        assert all(after >= before + 1_000 for before, after in zip(ids, next_ids, strict=True))


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path / "host")


@pytest.fixture
def backup(host, tmp_path):
    with host.open() as cluster:
        cluster.ids("orders").reserve(10)
        (tmp_path / "first.tar").write_bytes(b"".join(cluster.backup()))
    return tmp_path / "first.tar"


def test_tokens_and_ids_grow_across_restores_in_any_order_on_fresh_hosts(host, backup, tmp_path):
    issued, second = [host.issue()], tmp_path / "second.tar"
    for number, file in enumerate([backup, second, backup]):
        host = Host(tmp_path / f"host-{number}")
        assert host.begin_anew("restore", file)["warnings"] == []
        issued.append(host.issue(second))
    host.begin_anew("recover", "--yes")
    issued.append(host.issue())
    assert_grows(issued)


def test_tokens_and_ids_grow_after_a_restore_with_a_clock_that_was_ahead(host, backup, monkeypatch):
    host.run("set-aside")
    with monkeypatch.context() as patch:
        patch.setattr(SystemClock, "wall_ns", staticmethod(lambda: time.time_ns() + 10**17))
        host.begin_anew("restore", backup)
    issued = [host.issue()]
    host.run("set-aside")
    (warning,) = host.begin_anew("restore", backup)["warnings"]
    assert "--tokens-above" in warning
    assert_grows([*issued, host.issue()])


def test_an_operator_can_name_the_highest_token_and_keep_the_ids_small(backup, tmp_path):
    host = Host(tmp_path / "other")
    host.begin_anew("restore", backup, "--tokens-above", 10**17, "--keep-ids")
    token, order, later = host.issue()
    assert token > 10**17 and (order, later) == (11, 1)


def test_ids_jump_after_a_recovery_of_data_from_below_level_3(tmp_path):
    host = Host(tmp_path / "old")
    host.issue(max_level=2)
    assert host.begin_anew("recover", "--yes")["warnings"] == []
    assert host.issue()[1] > 10**15


def test_no_token_is_issued_by_default_until_the_longest_old_session_has_expired(host, tmp_path):
    host.issue(tmp_path / "app.tar", session_ttl=600)
    host.run("set-aside")
    for words in (["restore", tmp_path / "app.tar"], ["recover", "--yes"]):  # the second keeps the first one's hold-off
        assert 500 < host.run(*words)["hold_off_s"] <= 600
        with host.open() as cluster:
            cluster.kv.put("key", b"1")
            assert cluster.lock("ledger").try_acquire() is None
            assert any("grants no lock" in text for text in cluster.status().warnings)


def test_a_long_wait_for_a_lock_logs_the_hold_off_and_its_remaining_time(host, backup, monkeypatch, caplog):
    monkeypatch.setattr("tauraft.holds.blocking.REMIND_AFTER_S", 0.01)
    host.run("recover", "--yes", "--hold-off", 600)
    with ThreadPoolExecutor(1) as threads, host.open() as cluster:
        threads.submit(cluster.lock("ledger").acquire)
        wait_until(lambda: "still waiting for lock" in caplog.text, "the wait is in the log")
    assert re.search(
        r"still waiting for lock 'ledger': this cluster was restored, .* another (5\d\d|600) s", caplog.text
    )


def test_a_recovery_of_data_from_below_level_4_has_a_hold_off(tmp_path):
    host = Host(tmp_path / "old")
    host.issue(max_level=3)
    assert host.run("recover", "--yes", "--hold-off", 600)["hold_off_s"] == 600
    with host.open() as cluster:
        assert cluster.lock("ledger").try_acquire() is None
