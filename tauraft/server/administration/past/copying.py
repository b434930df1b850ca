"""Fills the gaps in this member's history with sealed files of the other members, from the newest gap backwards.

Raft never waits for this. Until a gap is filled, ``queries`` sends the queries that need it elsewhere (SAFETY 131).
"""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from tauraft.limits import HAND_OVER_S
from tauraft.server.administration.forwarding import NO_ANSWER, TIMEOUT_S
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.administration.past.survey import Survey
from tauraft.server.replica import Intake, LeaderInfo, Roster, confirm_read
from tauraft.server.sql.archive import Piece
from tauraft.server.sql.reach import awaited_copiers, holds_alone
from tauraft.server.sql.recorder import Recorder
from tauraft.server.sql.writer import HistoryWriter
from tauraft.util.logs import get_logger

FIRST_PAUSE_S: Final = 0.25
LONGEST_PAUSE_S: Final = 30.0
STALLED_S: Final = 5.0  # a leaving member stops waiting for the others if they have copied nothing for this long
_log = get_logger("tauraft.sql")


class Copying:
    def __init__(
        self, roster: Roster, intake: Intake, recorder: Recorder, services: NodeServices, survey: Survey
    ) -> None:
        self._roster, self._intake, self._recorder = roster, intake, recorder
        self._recorder, self._ask, self._survey = recorder, services.ask, survey

    async def read(self, arguments: dict[str, Any]) -> Any:
        """Handle the request ``history_read``: return the sealed file that has a revision and a part of it, or None."""
        self._survey.must_serve(arguments)
        return await self._recorder.with_writer(lambda writer: writer.read(arguments["revision"], arguments["offset"]))

    async def run(self) -> None:
        """Fill each gap that appears, until this task is cancelled."""
        recorder, pause_s = self._recorder, FIRST_PAUSE_S
        if not recorder.has_files:
            return
        await confirm_read(self._intake)  # a replay that is refused must leave the files as they are
        while True:
            recorder.gap_found, is_done, generation = trio.Event(), False, self._roster.machine.generation
            try:
                is_filled = await self._fill_gaps()
                self._end_copying(generation)
                is_done = is_filled and await self._replace_doubtful()
            except Exception as error:  # SAFETY 24
                _log.info("history could not be copied from another member, and will be later: %.200r", error)
            self._end_copying(generation)
            await trio.sleep(FIRST_PAUSE_S)
            with trio.move_on_after(math.inf if is_done else pause_s):
                await recorder.gap_found.wait()
            pause_s = FIRST_PAUSE_S if recorder.gap_found.is_set() else min(2 * pause_s, LONGEST_PAUSE_S)

    def _end_copying(self, generation: int) -> None:
        self._recorder.is_copying = generation != self._roster.machine.generation  # a newer snapshot has come

    async def is_needed(self) -> bool:
        """Return whether other members are still copying changes that would be out of reach without this member."""
        if not self._recorder.has_files:
            return False
        reports = await self._survey.collect(is_urgent=True)
        return bool(awaited_copiers(reports.own, list(reports.others.values()), reports.horizon))

    async def hand_over(self) -> None:
        """Before this member leaves, wait while the others copy the changes that would be lost with it."""
        self._survey.is_leaving, starts = True, None
        with trio.move_on_after(HAND_OVER_S), trio.move_on_after(STALLED_S) as stalled:
            while self._recorder.has_files:
                reports = await self._survey.collect(is_urgent=True)
                others = list(reports.others.values())
                copiers = awaited_copiers(reports.own, others, reports.horizon)
                if not copiers and not (reports.silent and holds_alone(reports.own, others, reports.horizon)):
                    return
                is_catching_up = any(not one.has_gap for one in copiers)
                if starts != (starts := sum(one.start for one in copiers)) or is_catching_up:
                    stalled.deadline = trio.current_time() + STALLED_S
                await trio.sleep(FIRST_PAUSE_S)

    async def _fill_gaps(self) -> bool:
        """Copy what the others have, and return whether nothing is missing any more."""
        reports = None
        while (own := await self._recorder.reach()).has_gap:
            if is_fresh := reports is None:
                reports = await self._survey.collect(is_current=True)
                if not reports.own.has_gap:
                    break
            assert reports is not None
            holders = [member for member, reach in reports.others.items() if reach.has(own.start)]
            self._recorder.is_copying = bool(holders)
            if not (await self._copy(holders, own.start) or await self._copy(holders, own.start, takes_doubtful=True)):
                if is_fresh:
                    return False
                reports = None
        return True

    async def _replace_doubtful(self) -> bool:
        """Copy better files for those that end at a gap, and return whether every member was asked."""
        reports, tried = None, set[int]()
        while revisions := set(await self._recorder.with_writer(HistoryWriter.doubtful_revisions)) - tried:
            reports = reports or await self._survey.collect()
            tried.add(revision := max(revisions))
            await self._copy([member for member, reach in reports.others.items() if reach.has(revision)], revision)
        return reports is None or not reports.silent

    async def _copy(self, members: list[LeaderInfo], revision: int, *, takes_doubtful: bool = False) -> bool:
        """Copy a file that has ``revision``. Return True if that has succeeded, or there is no room for it."""
        for member in members:
            offset, (piece, content) = 0, await self._read(member, revision, 0)
            again = piece if piece and (takes_doubtful or not piece.is_doubtful) else None
            while piece is not None and again == piece and content:
                receive = partial(HistoryWriter.receive, piece=piece, offset=offset, content=content)
                offset += len(content)
                if not await self._recorder.with_writer(receive) or offset >= piece.size_bytes:
                    return True
                again, content = await self._read(member, revision, offset)
        return False

    async def _read(self, member: LeaderInfo, revision: int, offset: int) -> tuple[Piece | None, bytes]:
        assert self._ask is not None
        arguments = {"cluster": self._roster.cluster_id, "revision": revision, "offset": offset}
        with trio.move_on_after(TIMEOUT_S), suppress(*NO_ANSWER):
            if told := await self._ask(member, "history_read", arguments):
                return Piece(*told[0][: len(Piece._fields)]), told[1]
        return None, b""
