"""Tests what the history keeps of the traceback of a failed run."""

from __future__ import annotations

import re
from typing import Any

import anyio
import pytest

import tauraft
from tauraft_primitives.cron.messages import MAX_OUTPUT_BYTES
from tauraft_primitives.cron.tracebacks import shortened, traceback_of

HEADER = "Traceback (most recent call last):\n"


def fail(tick: Any) -> None:
    raise KeyError("user")


async def fail_async(tick: Any) -> None:
    raise KeyError("user")


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_the_output_of_a_failed_run_is_its_traceback_from_the_jobs_own_frame_on(backend: str) -> None:
    async def main() -> None:
        cluster = tauraft.AsyncCluster("/raft/traces", storage="memory", timeout=60, session_ttl=600)
        for function in (fail, fail_async):
            cluster.cron("@yearly", name=function.__name__, run_now=True)(function)
        async with cluster:
            for name in ("fail", "fail_async"):
                with anyio.fail_after(60):
                    while not (rows := await cluster.schedules.history(name)) or rows[0].state != "FAILED":
                        await anyio.sleep(0.02)
                assert rows[0].error == "KeyError: 'user'"
                assert re.findall(r'File "(.).*, in (\w+)', str(rows[0].output)) == [("t", name)], rows[0].output

    anyio.run(main, backend=backend)


@pytest.mark.parametrize("message", ["", "é" * 5_000, "\ud800"], ids=["short", "long", "unencodable"])
def test_a_long_traceback_keeps_its_cause_the_jobs_frame_and_its_end(message: str) -> None:
    library = '  File "library.py", line 1, in call\n    call()\n' * 100
    own = f'{HEADER}  File "jobs.py", line 7, in bill\n'
    found = shortened(f"{HEADER}{library}OSError\n\n{own}{library}ValueError: {message}end\n")
    assert len(found.encode()) <= MAX_OUTPUT_BYTES
    assert f"OSError\n\n{own}" in found and found.endswith("end") and found.count("[...]") == 2


def test_a_short_exception_leaves_its_space_to_a_long_cause() -> None:
    # Two functions alternate, because Python would fold the repetitions of one.
    def descend(depth: int) -> None:
        if not depth:
            raise OSError("the disk is full")
        go_on(depth - 1)

    def go_on(depth: int) -> None:
        descend(depth - 1)

    with pytest.raises(ValueError, match="no invoice") as raised:
        try:
            descend(60)
        except OSError as error:
            raise ValueError("no invoice") from error
    found = traceback_of(raised.value)
    assert MAX_OUTPUT_BYTES * 3 // 4 < len(found.encode()) <= MAX_OUTPUT_BYTES
    assert re.search(r"\[\.\.\.\].*OSError: the disk is full.*direct cause.*ValueError: no invoice$", found, re.S)
