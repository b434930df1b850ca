"""Tests the report of a timer whose command is refused."""

from datetime import timedelta

import pytest
import trio

from tauraft.commands import Put
from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, applies
from tauraft.server.state_machine import levels
from tauraft.testing import check_fsm
from tests.primitives.harness import Harness

SOON = timedelta(seconds=0.1)


class Fees(FSM, name="acme.fees"):
    @applies
    def begin(self, context: Context) -> None:
        for key, command in enumerate([Fees.charge(), Fees.charge(), Fees.remind(), Fees.rest()]):
            context.schedule(str(key), SOON, command)

    @applies
    def charge(self, context: Context) -> None:
        raise Refused("no-credit", "the account is empty")

    @applies
    def remind(self, context: Context) -> None:
        raise Refused("no-address")

    @applies
    def rest(self, context: Context) -> None:
        pass


def refusals_of(fire, command=None, **options):
    """Return what is reported of a timer with ``command``, or else of one whose handler calls ``fire``."""

    class Alarm(FSM, name="acme.alarm"):
        @applies
        def begin(self, context: Context) -> None:
            context.schedule("k", SOON, command or Alarm.ring())

        @applies
        def ring(self, context: Context) -> None:
            fire()

    replica, reported = Harness(Alarm, **options), []
    replica.machine.diagnostics.on_refused_timer = reported.append
    assert replica.open().run(Alarm.begin()).value is None
    replica.advance(1)
    return [(one.command, one.code) for one in reported]


@pytest.mark.simulation(seed=0, replicas=1)
async def test_a_member_logs_each_kind_of_refused_command_once(world, caplog):
    world.plugins = [Fees]
    world.start_all()
    async with world.client() as client:
        await client.submit(Fees.begin())
        await trio.sleep(0.5)
    assert caplog.text.count("the timer for") == 2
    assert "acme.fees/charge was refused with 'no-credit' (the account is empty)" in caplog.text
    assert not world.nodes[0].replica.machine.diagnostics.warnings


def test_the_report_does_not_create_the_error_again():
    created = []

    class TooEarly(Refused):
        def __init__(self, *arguments):
            created.append(arguments)
            super().__init__("too-early")

    def refuse():
        raise TooEarly

    assert refusals_of(refuse) == [("acme.alarm/ring", "too-early")]
    assert len(created) == 1


def test_a_timer_with_the_command_of_an_inactive_plugin_is_refused_below_level_8():
    reported = refusals_of(None, Put("k", b""), level=levels.LOGS_EFFECTS - 1)
    assert reported == [(f"{Put.fsm}/{Put.tag}", "invalid-command")]


def test_a_timer_with_the_command_of_an_inactive_plugin_is_reported_as_kept(caplog):
    assert refusals_of(None, Put("k", b"")) == []
    assert f"the timer 'k' with the command {Put.fsm}/{Put.tag} needs another plugin" in caplog.text


def test_a_crash_is_not_also_reported_as_a_refusal():
    assert refusals_of(lambda: 1 / 0) == []


def test_check_fsm_mentions_a_refused_timer_but_not_as_a_gap_or_a_crash(capsys):
    report = check_fsm(Fees, examples=1, scenario=lambda steps: (steps.submit(Fees.begin()), steps.advance(1)))
    line = "the timer for acme.fees/charge was refused"
    assert (str(report).count(line), capsys.readouterr().err.count(line)) == (1, 1)
    assert line not in str(report.gaps())
    assert not report.crashes
