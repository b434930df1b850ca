"""Asks the members about the past through the public API, and judges their answers by the record.

During faults, an answer must be exact or refused, and the horizon must have a reason. ``judge`` runs in a calm cluster,
where all members must give the same answers, and must refuse nothing after the horizon.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from traceback import format_exception_only
from typing import Any, Final, TypeAlias

import trio

from tauraft.errors import Compacted, Refused, TauraftError
from tauraft.facade.cluster import AsyncClient
from tauraft.simulator.world import SimulatedNode
from tauraft.types import Rows
from tests.simulator.chaos.past.disks import Disks
from tests.simulator.chaos.past.record import KV, NOTES, ORDERS, SUMS, Change, Record
from tests.simulator.chaos.programs import Program
from tests.simulator.chaos.workload import Workload

Moment: TypeAlias = int | datetime
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND: Final = timedelta(microseconds=1)
TIMEOUT_S: Final = 5.0
CHANGES: Final = "SELECT revision, epoch_us(at), view, key, value, command, sender FROM {} ORDER BY ALL"
STATE: Final = f"""
    SELECT '{KV}', key, [decode(value), revision::TEXT] FROM kv
    UNION ALL SELECT '{ORDERS}', key, [price, code, touches]::TEXT[] FROM {ORDERS}
    UNION ALL SELECT '{NOTES}', key_0 || '/' || key_1, [value::TEXT] FROM {NOTES}
    UNION ALL SELECT '{SUMS}', key, [value::TEXT] FROM {SUMS}
"""


class WrongAnswer(AssertionError):
    """A member has answered a query about the past with something that did not happen."""


class NeedlessLoss(AssertionError):
    """The cluster refuses or leaves out history that it has, or should have kept."""


class Readers:
    """The programs that query the past, one on each member's host."""

    def __init__(self, workload: Workload, record: Record, disks: Disks) -> None:
        self.reached = Counter[str]()
        self.horizon = 0  # the highest one that a member has reported
        self._workload, self._world, self._record, self._disks = workload, workload.world, record, disks

    async def employ(self, node: SimulatedNode, random: Random) -> None:
        """Ask random questions at ``node`` until the workload is over."""

        async def ask(cluster: AsyncClient) -> None:
            while not self._workload.is_over:
                await self._ask_at_random(_Member(cluster, node, self._record), random)
                await trio.sleep(random.uniform(0, 4))

        while not self._workload.is_over:
            await self._run_program(node, random, ask)
            await trio.sleep(0.2)

    async def judge(self, random: Random) -> None:
        """Check each member of a calm cluster, which nobody writes to.

        All programs connect before the first one asks. Opening a session is a write, so it can make retention drop a file.
        """
        horizons: dict[str, int] = {}
        members: list[_Member] = []

        async def connect_next() -> None:
            node = self._world.nodes[len(members)]
            await self._run_program(node, random, partial(stay_connected, node))

        async def stay_connected(node: SimulatedNode, cluster: AsyncClient) -> None:
            members.append(_Member(cluster, node, self._record))
            await (connect_next() if len(members) < len(self._world.nodes) else judge_members())

        async def judge_members() -> None:
            for member in members:
                try:
                    horizons[member.name] = await self._judge_member(member, random)
                except TauraftError as error:
                    text = " ".join(format_exception_only(error))
                    raise NeedlessLoss(f"{member.name} of a calm cluster has refused a query: {text}") from error

        await connect_next()
        if len(horizons) < len(self._world.nodes) or len(set(horizons.values())) > 1:
            raise WrongAnswer(f"all members of a calm cluster must report one horizon, got {horizons}")
        self.reached["calm cluster judged"] += 1

    async def _run_program(
        self, node: SimulatedNode, random: Random, main: Callable[[AsyncClient], Awaitable[None]]
    ) -> None:
        program = Program(self._world, random, route=self._world.client(host=node))
        await program.run(lambda cluster, _: main(cluster), prepare=lambda _: None)

    async def _ask_at_random(self, member: _Member, random: Random) -> None:
        member.is_stale, moment = random.random() < 0.25, self._draw_moment(random, 0)
        ask = random.choice((member.history, member.history, member.state, member.state, member.past_history))
        kind = "as_of" if ask != member.history else "history"
        try:
            if ask == member.history and random.random() < 0.6:
                self._check_horizon(member, await member.history(None))
            else:
                await ask(moment)
        except Compacted:
            self.reached[f"{kind} refused during faults"] += 1
        except TauraftError as error:
            if isinstance(error, Refused) and not (member.is_stale and error.code == "not-reached"):
                raise
            self.reached["query failed during faults"] += 1
        else:
            self.reached[f"{kind} answered during faults"] += 1

    async def _judge_member(self, member: _Member, random: Random) -> int:
        horizon = await member.history(None)
        self._check_horizon(member, horizon)
        for ask in (member.history, member.state):
            await ask(horizon)
            await ask(self._draw_moment(random, horizon))
        await member.past_history(self._draw_moment(random, horizon), horizon)
        if horizon:
            for ask in (member.history, member.state):
                await self._check_refusal(ask, random.choice((0, horizon - 1, random.randrange(horizon))), horizon)
        budgets = self._disks.budgets
        if budgets[member.name] == max(budgets.values()):
            await member.check_own_copy(horizon)
        return horizon

    async def _check_refusal(self, ask: Callable[[Moment], Awaitable[Any]], revision: int, horizon: int) -> None:
        """Ask about a revision before the horizon. A refusal must say from when the same query is answered."""
        try:
            await ask(revision)
        except Compacted as error:
            if error.oldest > horizon:
                raise NeedlessLoss(f"the horizon is {horizon}, but a refusal names {error.oldest}") from error
            await ask(error.oldest)
            if error.oldest_time is not None:
                await ask(error.oldest_time)
            self.reached["refused query repeated from the oldest revision"] += 1

    def _check_horizon(self, member: _Member, horizon: int) -> None:
        # A horizon needs its reason when it is first seen. Later, a new member may replay an old log.
        if horizon > self.horizon:
            if (reason := self._disks.reason_for(horizon)) is None:
                raise NeedlessLoss(f"{member.name} has moved the horizon to {horizon}, which a member has or has had")
            self.horizon = horizon
            self.reached[f"horizon moved by {reason}"] += 1

    def _draw_moment(self, random: Random, after: int) -> Moment:
        """Return the revision or time of a change after the revision ``after``, or one just beside that change."""
        record = self._record
        changes = [one for one in record.between(after, record.revision) if one.at_us + 1 < record.at_us]
        if not changes:
            return record.revision
        change = random.choice(changes[-random.choice((30, 300, len(changes))) :])
        if random.random() < 0.6:
            return change.revision - random.randrange(2)
        is_first = change.at_us == changes[0].at_us  # the time of the horizon itself may be unknown
        return EPOCH + (change.at_us + random.randint(0 if is_first else -1, 1)) * MICROSECOND


class _Member:
    """Sends queries to one member. Each method raises ``WrongAnswer`` unless the answer is exact or refused."""

    def __init__(self, cluster: AsyncClient, node: SimulatedNode, record: Record) -> None:
        self.name, self.is_stale = node.peer_id, False
        self._cluster, self._record = cluster, record

    async def history(self, since: Moment | None) -> int:
        """Check the changes after ``since``, and return the revision after which the answer begins."""
        rows, seen = await self._ask(CHANGES.format("history"), None, since)
        what = f"history since {since}"
        if rows.since is None or (isinstance(since, int) and rows.since != since):
            raise WrongAnswer(f"{self.name} says that {what} begins after {rows.since}")
        # A member that is replaying its log may already have later changes in its files.
        after, up_to = rows.since if since is None else self._revision_of(since), max([seen, *(row[0] for row in rows)])
        self._compare_changes(f"{what}, which begins after {rows.since},", rows, self._record.between(after, up_to))
        self._check_since_time(rows, up_to)
        return rows.since

    async def past_history(self, moment: Moment, earliest: int = 0) -> None:
        """Check ``history`` as of ``moment``, for a few revisions that are not before ``earliest``."""
        up_to = self._revision_of(moment)
        since = max(earliest, up_to - 40)
        rows, seen = await self._ask(CHANGES.format("history"), moment, since)
        up_to = min(up_to, max([seen, *(row[0] for row in rows)]))
        self._compare_changes(f"history since {since} as of {moment}", rows, self._record.between(since, up_to))

    async def state(self, moment: Moment) -> None:
        rows, seen = await self._ask(STATE, moment, None)
        changes = self._record.state_at(min(seen, self._revision_of(moment)))
        expected = [(one.view, *cells) for one in changes if (cells := _recorded_cells(one))[0] is not None]
        self._compare(f"the state as of {moment}", [(view, key, tuple(row)) for view, key, row in rows], expected)

    async def check_own_copy(self, horizon: int) -> None:
        rows, seen = await self._ask(CHANGES.format(f"partial_history WHERE revision > {horizon}"), None, None)
        self._compare_changes(f"partial_history after {horizon}", rows, self._record.between(horizon, seen))

    async def _ask(self, query: str, as_of: Moment | None, since: Moment | None) -> tuple[Rows, int]:
        """Return the rows, and the newest revision that they must include."""
        cluster, committed = self._cluster, self._record.revision
        options: dict[str, Any] = {"consistency": "stale" if self.is_stale else "linearizable", "timeout": TIMEOUT_S}
        past = (
            None if as_of is None else cluster.as_of(revision=as_of) if isinstance(as_of, int) else cluster.as_of(as_of)
        )
        try:
            rows = await (past or cluster).sql(query, since=since, **options)
        except Compacted as error:
            error.add_note(f"The query had as_of={as_of} and since={since}.")
            needed = as_of if since is None else since
            if isinstance(needed, int) and error.oldest <= needed and not isinstance(as_of, datetime):
                raise WrongAnswer(f"{self.name} refuses {needed}, but offers {error.oldest}: {error}") from error
            raise
        seen = self._record.revision_at_index(rows.applied_index)
        if seen < committed and not self.is_stale:
            raise WrongAnswer(f"{self.name} has answered at revision {seen}, although {committed} was committed")
        return rows, seen

    def _revision_of(self, moment: Moment) -> int:
        return moment if isinstance(moment, int) else self._record.revision_at_time((moment - EPOCH) // MICROSECOND)

    def _check_since_time(self, rows: Rows, up_to: int) -> None:
        """Check ``since_time`` against the changes up to ``up_to``. A stale answer cannot know the later ones."""
        if rows.since is not None and rows.since_time is not None:
            at_us = (rows.since_time - EPOCH) // MICROSECOND
            for one in self._record.between(0, up_to):
                if one.at_us > at_us if one.revision <= rows.since else one.at_us < at_us:
                    raise WrongAnswer(f"{self.name} dates revision {rows.since} at {at_us}, which contradicts {one}")

    def _compare_changes(self, what: str, rows: Rows, changes: Sequence[Change]) -> None:
        found = [(*row[:3], *_shown_cells(*row[2:5]), row[5], row[6] and json.loads(row[6])["label"]) for row in rows]
        expected = [(one.revision, one.at_us, one.view, *_recorded_cells(one), *one.causes[-1]) for one in changes]
        self._compare(what, found, expected)

    def _compare(self, what: str, found: Iterable[tuple[Any, ...]], expected: Iterable[tuple[Any, ...]]) -> None:
        shown, recorded = Counter(found), Counter(expected)
        if shown != recorded:
            missing, invented = list((recorded - shown).elements()), list((shown - recorded).elements())
            raise WrongAnswer(
                f"at {trio.current_time():.2f} s, {what} on {self.name} lacks {len(missing)} of {recorded.total()} rows "
                f"and has {len(invented)} wrong ones: {missing[:1]!r:.300}, {invented[:1]!r:.300}"
            )


def _recorded_cells(change: Change) -> tuple[str | None, Any]:
    """Return the parts of a key and a row that every release of the shop shows. For other tables, the key is None."""
    key, row = change.key, change.row
    if change.view == KV:
        return key, row and (row[0].decode(), str(row[1]))
    if change.view == ORDERS:
        return key, row and (str(row[0]), str(row[1]), str(row[3]))
    if change.view == NOTES:
        return "/".join(key), (str(row),)
    if change.view == SUMS:
        return key, (str(row),)
    return None, row is None


def _shown_cells(view: str, key: str, value: str | None) -> tuple[str | None, Any]:
    row = value and json.loads(value)
    if view == KV:
        return key, row and (row["value"], str(row["revision"]))
    if view == ORDERS:
        return key, row and (str(row["price"]), str(row["code"]), str(row["touches"]))
    if view == NOTES:
        return "/".join(json.loads(key).values()), (str(row),)
    if view == SUMS:
        return key, (str(row),)
    return None, row is None
