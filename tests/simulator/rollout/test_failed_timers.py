"""Tests that a bug in a handler loses no timer. Covers: SAFETY 125."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tauraft import Refused
from tauraft.fsm import FSM, Context, Table, answers, applies
from tauraft.testing import SimulatedCluster

pytestmark = [pytest.mark.untimed, pytest.mark.slow]
COUNT = 200


def release(is_mended, calls):
    class Waves(FSM, name="acme.waves"):
        finished: Table[int, None]

        @applies
        def soak(self, context: Context) -> None:
            for wave in range(-2, COUNT):
                context.schedule(str(wave), timedelta(seconds=2), Waves.end_soak(wave))

        @applies
        def cancel(self, context: Context, wave: int) -> None:
            context.cancel(str(wave))

        @applies
        def end_soak(self, context: Context, wave: int) -> None:
            calls.append(wave)
            if not is_mended:
                raise Refused("over") if wave == -2 else KeyError(wave)
            self.finished[wave] = None

        @answers
        def waves(self) -> list[int]:
            return list(self.finished)

    return Waves


def test_a_timer_whose_handler_fails_is_reported_and_fires_after_a_deployment():
    calls = []
    faulty, mended = release(False, calls), release(True, [])
    with SimulatedCluster(plugins=[faulty]) as simulated:
        client = simulated.client()
        client.submit(faulty.soak())
        simulated.advance(30)
        assert len(calls) == COUNT + 2, "a failed timer must not loop"
        client.submit(faulty.cancel(-1))
        warning = f"the handler of acme.waves/end_soak failed for {COUNT} timer(s), such as '0'"
        assert any(warning in text for text in client.status().warnings)
        assert any(warning in finding.text for finding in client.examine().findings)
        simulated.upgrade([mended])
        simulated.advance(10)
        assert client.query(faulty.waves()) == list(range(COUNT))
        assert not [text for text in client.status().warnings if "end_soak" in text]
