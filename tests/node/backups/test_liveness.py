"""Which signs of life keep a recovered member from starting. Covers: SAFETY 85."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from tauraft.node.backups.catalog import SIGN_FILE, Sign
from tauraft.node.backups.liveness import WATCH_S, find_sign_of_life
from tauraft.node.backups.storage import FsspecStorage
from tauraft.node.backups.writer import SIGN_EVERY_S
from tauraft.node.formation_records import LogEnd
from tauraft.simulator.backup_storage import MemoryBackupStorage

OWN = LogEnd("aa", term=3, index=50)
FIRST = Sign("aa", "host-1", peer_id="peer", term=3, index=50, key_names=("11111111",))


def later(**changes: Any) -> bytes:
    return replace(FIRST, nonce="later", **changes).encode()


def watch(
    first: bytes | None,
    writes: Mapping[float, bytes],
    outage_s: tuple[float, float] = (99, 99),
) -> tuple[bool, float]:
    """Return whether a sign of life is found, and after how long. ``writes`` has the later signs by their times."""
    storage = MemoryBackupStorage()

    async def play() -> None:
        while True:
            now_s = trio.current_time()
            storage.is_down = outage_s[0] <= now_s < outage_s[1]
            if now_s in writes:
                storage.files[SIGN_FILE] = writes[now_s]
            await trio.sleep(0.5)

    async def main() -> tuple[bool, float]:
        if first is not None:
            storage.files[SIGN_FILE] = first
        storage.is_down = outage_s[0] == 0
        async with trio.open_nursery() as tasks:
            tasks.start_soon(play)
            sign = await find_sign_of_life(storage, OWN)
            tasks.cancel_scope.cancel()
        return sign is not None, trio.current_time()

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    "sign",
    [later(), later(index=51), later(term=4, index=40), later(peer_id="", term=0, index=0)],
    ids=["idle", "longer log", "later term", "tauraft 0.5.0"],
)
@pytest.mark.parametrize("first", [FIRST.encode(), b""], ids=["whole", "half written"])
def test_the_next_sign_of_the_members_cluster_is_found(first: bytes, sign: bytes) -> None:
    assert watch(first, {SIGN_EVERY_S + 0.5: sign})[0]


@pytest.mark.parametrize(
    "sign",
    [
        FIRST.encode(),
        later(index=49),
        later(term=2, index=60),
        later(is_stopped=True),
        later(cluster_id="bb"),
        b"{",
        later(is_leaderless=True),
    ],
    ids=["unchanged", "shorter log", "earlier term", "stop mark", "successor", "damaged", "no leader"],
)
def test_no_sign_is_found_unless_the_old_cluster_may_have_a_leader(sign: bytes) -> None:
    is_found, waited_s = watch(FIRST.encode(), {2.5: sign})
    assert not is_found and WATCH_S <= waited_s < WATCH_S + 2


def test_a_member_without_a_leader_does_not_hide_the_leaders_sign() -> None:
    assert watch(FIRST.encode(), {1.5: later(index=7), 4.5: later(), 6.5: later(index=8)})[0]


def test_a_short_outage_does_not_end_the_watch() -> None:
    assert watch(FIRST.encode(), {8.5: later()}, outage_s=(2, 5))[0]


@pytest.mark.parametrize(
    "case",
    [
        {"first": None},
        {"first": later(is_stopped=True)},
        {"first": later(cluster_id="bb")},
        {"first": FIRST.encode(), "outage_s": (0, 99)},
    ],
    ids=["no sign", "stop mark", "another cluster", "outage"],
)
def test_a_recovery_that_cannot_be_shown_to_replace_a_running_cluster_does_not_wait(case: dict[str, Any]) -> None:
    is_found, waited_s = watch(writes={2.5: later()}, **case)
    assert not is_found and waited_s < 1


def test_a_missing_directory_shows_no_sign(tmp_path: Path) -> None:
    storage = FsspecStorage((tmp_path / "missing").as_uri(), "/raft/test")
    assert trio.run(find_sign_of_life, storage, OWN) is None
