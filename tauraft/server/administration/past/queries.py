"""Runs a SQL query here, or on a member that has every change that it needs (SAFETY 130)."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import trio

from tauraft.errors import Compacted, InvalidCommand, NoLeader, TauraftError, Unavailable
from tauraft.limits import SQL_TIMEOUT_S
from tauraft.protocol import FORWARDED
from tauraft.protocol.sql_values import from_wire, to_wire
from tauraft.server.administration.forwarding import NO_ANSWER
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.administration.past.survey import ANSWER_TIMEOUT_S, Reports, Survey
from tauraft.server.administration.waiting import wait_for_timers
from tauraft.server.replica import Intake, Upgrades, confirm_read
from tauraft.server.sql.recorder import Recorder
from tauraft.server.state_machine import Machine

if TYPE_CHECKING:
    from tauraft.server.sql.database import Question

MAX_SURVEYS: Final = 3  # retention may move the horizon between a survey and the query


class Queries:
    def __init__(
        self,
        machine: Machine,
        intake: Intake,
        upgrades: Upgrades,
        recorder: Recorder,
        services: NodeServices,
        survey: Survey,
    ) -> None:
        self._machine, self._intake, self._upgrades = machine, intake, upgrades
        self._recorder = recorder
        self._ask, self._survey = services.ask, survey

    async def answer(self, arguments: dict[str, Any]) -> Any:
        """Handle the request ``sql``. The query sees every write that was acknowledged before the call.

        With ``stale``, it reads a replica's current state instead, which may be behind.
        """
        seconds = float(arguments.get("timeout") or SQL_TIMEOUT_S)
        question = _question_in(arguments)
        if not arguments.get("naive_times"):
            raise InvalidCommand("a client of tauraft 0.11.0 or earlier cannot read this member's results; upgrade it")
        if not arguments.get("stale"):
            await self._catch_up(seconds)
        self._machine.must_have_rows()
        try:
            return await self._run_here(question, seconds)
        except Compacted as error:
            if FORWARDED in arguments:
                raise
            refusal = error
        is_current = not arguments.get("stale") or self._upgrades.caught_up_at >= 0
        for _ in range(MAX_SURVEYS):
            reports = await self._survey.collect(is_urgent=True, is_current=is_current)
            if reports.own.has_gap:
                self._recorder.gap_found.set()
            if question.horizon == reports.horizon:
                break
            question = replace(question, horizon=reports.horizon)
            try:
                return await self._run_anywhere(question, arguments, reports, seconds)
            except Compacted as error:
                refusal = error
        if reports.silent and reports.own.start > reports.horizon:
            text = f"{refusal}. These members may have more, but are unavailable: {', '.join(reports.silent)}"
            raise Compacted(text, oldest=refusal.oldest, oldest_us=refusal.oldest_us)
        raise refusal

    async def _catch_up(self, seconds: float) -> None:
        with trio.move_on_after(max(0.0, seconds)) as waited:
            await confirm_read(self._intake)
        if waited.cancelled_caught:
            raise NoLeader(f"no leader confirmed the read within {seconds:g} s; nothing was run")
        machine = self._machine
        behind = machine.state.timers.plugins_behind(machine.state.wall_ns, machine.state.data_ns)
        await wait_for_timers(self._machine, self._intake, behind, waited.deadline - trio.current_time())

    async def _run_here(self, question: Question, seconds: float, *, moves_horizon: bool = False) -> dict[str, Any]:
        told = await self._recorder.ask(question, seconds, moves_horizon=moves_horizon)
        return {
            "columns": list(told.columns),
            "types": list(told.types),
            "chunks": list(told.chunks),
            "applied_index": told.index,
            "since": told.since,
            "since_time": to_wire(told.since_time),
        }

    async def _run_anywhere(
        self, question: Question, arguments: dict[str, Any], reports: Reports, seconds: float
    ) -> Any:
        keeps_most = not reports.silent and all(one.capacity <= reports.own.capacity for one in reports.others.values())
        try:
            return await self._run_here(question, seconds, moves_horizon=keeps_most)
        except Compacted as error:
            refusal: TauraftError = error
        forwarded = {**arguments, "horizon": question.horizon, FORWARDED: True}
        for member, reach in reports.others.items():
            if self._ask is None or reach.start >= reports.own.start:
                break
            try:
                with trio.fail_after(ANSWER_TIMEOUT_S + seconds):
                    return await self._ask(member, "sql", forwarded)
            except (*NO_ANSWER, trio.TooSlowError) as error:
                if isinstance(error, TauraftError) and not isinstance(error, Unavailable):
                    raise  # the other members have even less, or would fail in the same way
                refusal = Unavailable(
                    f"the query needs history that another member has, but failed there: {str(error) or 'it timed out'}",
                    outcome="not-applied",
                )
        raise refusal


def _question_in(arguments: dict[str, Any]) -> Question:
    from tauraft.server.sql.database import Question

    try:
        as_of, since = (_moment(from_wire(arguments.get(name))) for name in ("as_of", "since"))
        return Question(arguments["query"], from_wire(arguments["parameters"]), as_of, since, arguments.get("horizon"))
    except (ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise InvalidCommand(f"the query's parameters cannot be read ({error!r:.100}); nothing was run") from error


def _moment(value: Any) -> int | datetime | None:
    if isinstance(value, datetime):
        return value.astimezone(UTC)
    return None if value is None else int(value)
