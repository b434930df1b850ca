"""Handles one replica's administrative requests: members, leadership, plugins, snapshots and SQL.

The command line and the facades name a request, and ``Administration.call`` carries it out. A request that needs the
leader is forwarded to it. A membership change is complete when this replica has applied it. A removal also waits until
a majority of the remaining voters know that it is committed.

Failures are raised as ``TauraftError``, whose message says whether anything was done.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from tauraft.administration import report
from tauraft.administration.backups import Backups
from tauraft.administration.browsing import browse, described
from tauraft.administration.examination import Examination
from tauraft.administration.healing import Healing
from tauraft.administration.surroundings import Surroundings
from tauraft.core import (
    Compacted,
    EntryKind,
    Member,
    MembershipChange,
    MembershipChangeRefused,
    ProposalDropped,
    Step,
    StepKind,
)
from tauraft.errors import InvalidCommand, NoLeader, NotLeader, Refused, TauraftError, Unavailable
from tauraft.limits import SQL_TIMEOUT_S
from tauraft.machine import levels
from tauraft.protocol import FORWARDED
from tauraft.protocol.system import Resume, Retire, UseToken
from tauraft.replica import LeaderInfo, Replica, confirm_read
from tauraft.sql.recorder import as_of_from_wire
from tauraft.sql.values import from_wire

FOR_THE_LEADER: Final = frozenset(
    {"add_voter", "remove_server", "transfer_leadership", "resume_plugin", "retire_plugin", "revoke_token"}
)
INVITE_TIMEOUT_S: Final = 8.0
ANSWER_TIMEOUT_S: Final = 5.0
KNOWN_TIMEOUT_S: Final = 10.0
ALONE: Final = Surroundings()


class IdentityInUse(Refused):
    """Two running nodes have copies of the same identity."""

    def __init__(self, message: str) -> None:
        super().__init__("identity-in-use", message)


# The arguments of each request and their types. They are checked because a client can send any plain value.
_TAKES: Final[dict[str, dict[str, Any]]] = {
    "add_voter": {"peer_id": str, "address": str | None},
    "remove_server": {"peer_id": str},
    "transfer_leadership": {"to": str | None},
    "resume_plugin": {"name": str},
    "retire_plugin": {"name": str},
    "sql": {"query": str, "timeout": int | float | None},
    "browse": {
        "table": str,
        "under": list | tuple,  # a tuple if it comes from another process
        "prefix": str,
        "limit": int,
        "reverse": bool,
        "longest": int | None,
        "cursor": bytes | None,
    },
}


class Administration:
    """Handles the requests to one replica. Run ``run`` as a task, and call ``close`` before closing the replica."""

    def __init__(self, replica: Replica, around: Surroundings = ALONE) -> None:
        self._replica, self._around = replica, around
        self.backups = Backups(replica, around)
        healing, examination = Healing(replica, around), Examination(replica, around)
        self._calls: dict[str, Callable[[dict[str, Any]], Awaitable[Any]]] = {
            "status": self._status,
            "members": self._members,
            "metrics": self._metrics,
            "keys": self._keys,
            "add_voter": self._add_voter,
            "remove_server": self._remove_server,
            "transfer_leadership": self._transfer_leadership,
            "resume_plugin": self._resume_plugin,
            "retire_plugin": self._retire_plugin,
            "revoke_token": self._revoke_token,
            "sql": self._sql,
            "tables": self._tables,
            "browse": self._browse,
            "snapshot": self.backups.snapshot,
            "begin_backup": self.backups.begin,
            "read_backup": self.backups.read,
            "heal": healing.heal,
            "keep": healing.keep,
            "examine": examination.examine,
            "examine_all": examination.examine_all,
        }

    async def run(self) -> None:
        """Do the background work until this task is cancelled."""
        await self.backups.run()

    def close(self) -> None:
        self.backups.close()

    async def call(self, method: str, arguments: dict[str, Any]) -> Any:
        found = self._calls.get(method)
        if found is None:
            raise InvalidCommand(f"no such request: {method}")
        for name, kinds in _TAKES.get(method, {}).items():
            if not isinstance(arguments.get(name), kinds):
                raise InvalidCommand(
                    f"the request {method} has an argument of the wrong type, {name}={arguments.get(name)!r:.50}; nothing was done"
                )
        if method in FOR_THE_LEADER and not self._replica.is_leader and self._around.forward is not None:
            leader = self._replica.leader
            if leader is None:
                raise NoLeader(f"no leader is known, so {method} could not be sent to it; nothing was done")
            if FORWARDED not in arguments:
                return await self._around.forward(leader, method, arguments)
        return await found(arguments)

    def _must_lead(self) -> None:
        if not self._replica.is_leader:
            leader = self._replica.leader
            error = NotLeader(
                "this replica is not the leader, and nothing was done: send the request to "
                + ("the leader, once there is one" if leader is None else leader.peer_id)
            )
            error.leader = leader
            raise error

    async def _status(self, arguments: dict[str, Any]) -> Any:
        return report.status(self._replica)

    async def _members(self, arguments: dict[str, Any]) -> Any:
        return report.members(self._replica)

    async def _metrics(self, arguments: dict[str, Any]) -> Any:
        return [[one.name, one.kind, one.value, one.labels] for one in self._around.measurements()]

    async def _keys(self, arguments: dict[str, Any]) -> Any:
        """Return the fields of ``tauraft.types.MemberKeys`` for all members, or only for this one if the request was
        forwarded.
        """
        found: list[dict[str, Any]] = []
        forward = self._around.forward

        async def ask(member: dict[str, Any]) -> None:
            about = {"peer_id": member["peer_id"], "host": member["host"], "keys": [], "problem": ""}
            if member["peer_id"] == self._replica.peer_id:
                about["keys"] = list(self._around.key_names())
            elif FORWARDED in arguments or forward is None:
                return
            else:
                about["problem"] = f"it did not answer in {ANSWER_TIMEOUT_S:g} s"
                with trio.move_on_after(ANSWER_TIMEOUT_S):
                    try:
                        at = LeaderInfo(member["peer_id"], tuple(member["addresses"]))
                        [own] = await forward(at, "keys", arguments)
                        about["keys"], about["problem"] = own["keys"], ""
                    except TauraftError as error:
                        about["problem"] = str(error)
            found.append(about)

        async with trio.open_nursery() as tasks:
            for member in report.members(self._replica):
                tasks.start_soon(ask, member)
        return sorted(found, key=lambda about: about["peer_id"])

    def _member_named(self, peer_id: str) -> Member | None:
        for member in sorted(self._replica.raft.membership.all_members()):
            if member.peer_id == peer_id:
                return member
        return None

    async def add(self, member: Member, *, is_voter: bool, timeout_s: float) -> None:
        """Add ``member``, replacing any older incarnation of its peer, and wait until this replica has applied the
        change.

        Raises ``NotLeader`` on a follower, ``IdentityInUse`` if the older incarnation is alive, ``Refused`` while
        another change is in progress, and ``Unavailable`` after the timeout.
        """
        self._must_lead()
        membership = self._replica.raft.membership
        if member in membership.all_members() and (not is_voter or member in membership.voters):
            return
        older = [m for m in sorted(membership.all_members()) if m.peer_id == member.peer_id and m != member]
        for one in older:
            await self._refuse_if_alive(one)
        steps = [Step(StepKind.REMOVE, m) for m in older]
        steps.append(Step(StepKind.ADD_VOTER if is_voter else StepKind.ADD_LEARNER, member))
        await self._change(MembershipChange(tuple(steps)), timeout_s)

    async def _refuse_if_alive(self, member: Member) -> None:
        """Raise ``IdentityInUse`` if ``member`` still answers heartbeats.

        A new incarnation implies that the member's disk was lost. If the member still answers, its identity was copied
        instead.
        """
        leadership = self._replica.leadership
        assert leadership is not None  # this replica is the leader
        has_answered, timing = leadership.new_answer_from(member), self._replica.timing
        with trio.move_on_after(timing.election_s):
            while not has_answered():
                await trio.sleep(timing.heartbeat_s)
            raise IdentityInUse(
                f"a member with the identity {member.peer_id} is running already, and this node has a copy of it; nothing changed: "
                "give this node a data directory that is empty, not one copied from another node or from an image"
            )

    async def _change(self, change: MembershipChange, timeout_s: float = 10.0) -> None:
        # A new leader refuses changes until it has applied its first entry, which takes some milliseconds.
        await self._wait_until(lambda: self._replica.machine.applied_term >= self._replica.raft.term, timeout_s / 2)
        try:
            index = self._replica.propose_change(change)
        except MembershipChangeRefused as refused:
            raise Refused(
                "change-refused", f"{refused}; nothing changed, try again shortly", retry_after=0.5
            ) from refused
        term = self._replica.raft.term
        await self._wait_or_raise(
            lambda: self._replica.machine.applied_index >= index,
            timeout_s,
            "the membership change was proposed, and is not committed yet",
        )
        try:
            found = self._replica.raft.log.term(index)
        except Compacted as gone:
            raise Unavailable(
                "the leader changed during the membership change, which may have taken effect: check `tauraft members`"
            ) from gone
        if found != term:
            # Another leader has overwritten the entry: the change did not happen.
            self._must_lead()
            raise NotLeader(
                "the leader changed before the membership change was committed; nothing was changed, try again"
            )

    async def _wait_or_raise(self, is_done: Callable[[], bool], timeout_s: float, what: str) -> None:
        """Wait until ``is_done()`` is true, or raise ``Unavailable`` with the text ``what`` after the timeout."""
        if not await self._wait_until(is_done, timeout_s):
            raise Unavailable(f"{what}: it may still take effect")

    async def _wait_until(self, is_done: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until ``is_done()`` is true, checking after each applied entry. Return False after the timeout."""
        with trio.move_on_after(timeout_s):
            while not is_done():
                applied = trio.Event()
                self._replica.when_applied(self._replica.machine.applied_index + 1, applied.set)
                await applied.wait()
        return is_done()

    async def _add_voter(self, arguments: dict[str, Any]) -> Any:
        """Make ``peer_id`` a voter. It is either a learner, or a node at ``address`` that is invited to join first."""
        self._must_lead()
        peer_id, address = arguments["peer_id"], arguments.get("address")
        known = self._member_named(peer_id)
        if known is None and address is not None and self._around.invite is not None:
            known = await self._invite(peer_id, address)
        if known is None:
            raise Refused(
                "not-a-member",
                f"{peer_id} is not a member, and nothing changed: start it with `peers` or `discovery`, or pass its address",
            )
        await self.add(known, is_voter=True, timeout_s=10.0)

    async def _invite(self, peer_id: str, address: str) -> Member | None:
        assert self._around.invite is not None
        with trio.move_on_after(INVITE_TIMEOUT_S):
            while True:
                if not await self._around.invite(peer_id, (address,)):
                    raise Refused(
                        "not-reachable", f"{peer_id} does not answer at {address}; nothing changed", retry_after=1.0
                    )
                with trio.move_on_after(0.2):
                    await self._replica.members_changed.wait()
                known = self._member_named(peer_id)
                if known is not None:
                    return known
        return None

    async def _remove_server(self, arguments: dict[str, Any]) -> Any:
        self._must_lead()
        me, member = self._replica.me, self._member_named(arguments["peer_id"])
        if member == me and self._around.forward is not None and self._replica.raft.membership.voters > {me}:
            # A removed leader may be shut down as soon as the call returns, before the others know of the removal. It
            # therefore transfers leadership first, and the new leader removes it.
            return await self._around.forward(await self._transfer_to_another(), "remove_server", arguments)
        if member is not None:
            await self._change(MembershipChange((Step(StepKind.REMOVE, member),)))
            if member != me:
                await self._wait_until_known()
        return None

    async def _wait_until_known(self) -> None:
        """Wait until a majority of the remaining voters have stored that the removal is committed, or raise
        ``Unavailable``.

        If this leader failed earlier, they would still need the vote of the removed member, which may be switched off
        by then.
        """
        term, said_at = self._replica.raft.term, 0
        with trio.move_on_after(KNOWN_TIMEOUT_S):
            while not said_at:
                try:
                    # A member that has this entry on disk also knows that the change before it is committed.
                    said_at, _ = self._replica.raft.propose(b"", EntryKind.NOOP)
                    self._replica.wake()
                except ProposalDropped:
                    # Leadership is being transferred. The next leader's first entry serves as well; or the transfer
                    # fails, and this one tries again.
                    if await self._wait_until(
                        lambda: self._replica.machine.applied_term > term, self._replica.timing.election_s
                    ):
                        return
        if said_at and await self._wait_until(lambda: self._replica.machine.applied_index >= said_at, KNOWN_TIMEOUT_S):
            return
        raise Unavailable(
            "the member was removed, but a majority of the remaining voters has not confirmed that yet: leave it running until they do"
        )

    async def _transfer_to_another(self) -> LeaderInfo:
        """Transfer leadership to another voter and return that voter. Raises ``Refused`` if none takes over in time."""
        await self._transfer_leadership({})
        with trio.move_on_after(2 * self._replica.timing.election_s):
            while self._replica.is_leader or self._replica.leader is None:
                await self._replica.leader_known.wait()
        successor = self._replica.leader
        if self._replica.is_leader or successor is None:
            raise Refused(
                "no-successor",
                "this member is the leader, and no other voter has taken over in time, so it was not removed; try again shortly",
                retry_after=1.0,
            )
        return successor

    async def _sql(self, arguments: dict[str, Any]) -> Any:
        """Run a SQL query. It sees every write acknowledged before the call, unless ``stale`` asks for this replica's
        current state.
        """
        from tauraft.sql.database import Question

        seconds = float(arguments.get("timeout") or SQL_TIMEOUT_S)
        with trio.move_on_after(max(0.0, seconds)) as waited:
            if not arguments.get("stale"):
                await confirm_read(self._replica)
        if waited.cancelled_caught:
            raise NoLeader(f"no leader confirmed the read within {seconds:g} s; nothing was run")
        try:
            parameters, as_of = from_wire(arguments["parameters"]), as_of_from_wire(arguments.get("as_of"))
        except (ArithmeticError, LookupError, TypeError, ValueError) as error:
            raise InvalidCommand(f"the query's parameters cannot be read ({error!r:.100}); nothing was run") from error
        question = Question(arguments["query"], parameters, as_of)
        told = await self._replica.recorder.ask(question, seconds)
        return {
            "columns": list(told.columns),
            "types": list(told.types),
            "chunks": list(told.chunks),
            "applied_index": told.index,
        }

    async def _tables(self, arguments: dict[str, Any]) -> Any:
        return described(self._replica.machine.tables, self._replica.recorder.shapes())

    async def _browse(self, arguments: dict[str, Any]) -> Any:
        """Return one page of a table from this replica's current state. Nothing is awaited, so the rows match the
        revision.
        """
        wanted = arguments["table"]
        machine = self._replica.machine
        for name, shape in self._replica.recorder.shapes().items():
            if shape.view == wanted:
                chunks, cursor = browse(
                    machine.tables[name],
                    shape,
                    **{name: arguments[name] for name in _TAKES["browse"] if name != "table"},
                )
                columns = [column for column, _ in shape.columns]
                return {"columns": columns, "chunks": chunks, "cursor": cursor, "revision": machine.revision}
        raise Refused("no-such-table", f"there is no table {wanted!r:.200}; `tables` lists them")

    async def use_token(self, number: str, expires_s: int, peer_id: str, uses: int, may_vote: bool) -> bool:
        """Record that ``peer_id`` uses a join token. Return False if the token is used up or revoked.

        Raises ``Unavailable`` or a subclass if the use cannot be committed.
        """
        self._must_lead()
        tokens = self._replica.machine.system.tokens
        self._replica.propose_system(UseToken(number, expires_s, peer_id, uses, may_vote))

        def is_decided() -> bool:
            row = tokens.get(number)
            return row is not None and (peer_id in row.peer_ids or row.is_revoked or len(row.peer_ids) >= uses)

        await self._wait_or_raise(is_decided, 5.0, "the use of the join token is not committed yet")
        row = tokens.get(number)
        return row is not None and peer_id in row.peer_ids and not row.is_revoked

    async def _revoke_token(self, arguments: dict[str, Any]) -> Any:
        self._must_lead()
        number, expires_s = str(arguments["number"]), int(arguments["expires_s"])
        self._replica.propose_system(UseToken(number, expires_s))

        def is_revoked() -> bool:
            row = self._replica.machine.system.tokens.get(number)
            return row is not None and row.is_revoked

        await self._wait_or_raise(is_revoked, 10.0, "the revocation was proposed, and is not committed yet")

    async def _resume_plugin(self, arguments: dict[str, Any]) -> Any:
        self._must_lead()
        name, system = arguments["name"], self._replica.machine.system
        if name not in system.manifest and name not in system.retired:
            raise Refused("no-such-plugin", f"no plugin {name!r} is active on this cluster; nothing was done")
        self._replica.propose_system(Resume(name))

        def runs() -> bool:
            row = system.manifest.get(name)
            return name not in system.retired if row is None else not row.suspended

        await self._wait_or_raise(
            runs,
            10.0,
            f"the request to resume {name} is not committed yet",
        )

    async def _retire_plugin(self, arguments: dict[str, Any]) -> Any:
        """Retire a plugin, ask every member for a snapshot, and return ``{"index", "writing", "away"}``.

        The caller repeats the request with that index while ``writing`` is not 0. Until a member has a snapshot from
        after the retirement, it needs the plugin to replay its log.
        """
        self._must_lead()
        if arguments["name"] not in self._replica.machine.system.retired:
            await self._retire(arguments["name"])
        index = arguments.get("index", self._replica.applied_index)
        found: dict[str, Any] = {"index": index, "writing": 0, "away": []}

        async def ask(member: dict[str, Any]) -> None:
            try:
                with trio.fail_after(ANSWER_TIMEOUT_S):
                    if member["peer_id"] == self._replica.peer_id:
                        told = await self.backups.snapshot({"index": index})
                    elif self._around.forward is None:
                        return
                    else:
                        at = LeaderInfo(member["peer_id"], tuple(member["addresses"]))
                        told = await self._around.forward(at, "snapshot", {"index": index})
                found["writing"] += "written" not in told
            except (TauraftError, trio.TooSlowError):
                found["away"].append(member["host"] or member["peer_id"])

        async with trio.open_nursery() as tasks:
            for member in report.members(self._replica):
                tasks.start_soon(ask, member)
        return found

    async def _retire(self, name: str) -> None:
        machine = self._replica.machine
        active = {fsm.fsm_name: fsm for fsm in machine.active_fsms()}
        if name not in active:
            raise Refused("no-such-plugin", f"no plugin {name!r} is active on this cluster; nothing was done")
        if machine.level < levels.RETIRES_PLUGINS:
            raise Refused("older-members", f"nothing was done: {report.held_back(self._replica)}")
        if name.startswith("tauraft."):
            raise Refused("bundled", f"{name} comes with tauraft and cannot be retired; nothing was done")
        readers = [reader for reader, fsm in active.items() if any(read.fsm_name == name for read in type(fsm).reads)]
        if readers:
            raise Refused(
                "is-read", f"{', '.join(readers)} reads the tables of {name}: retire that first; nothing was done"
            )
        self._replica.propose_system(Retire(name))
        await self._wait_or_raise(
            lambda: name in machine.system.retired, 10.0, f"the request to retire {name} is not committed yet"
        )

    async def _transfer_leadership(self, arguments: dict[str, Any]) -> Any:
        self._must_lead()
        raft = self._replica.raft
        wanted = arguments.get("to")
        if wanted is not None:
            target = self._member_named(wanted)
        else:
            progress = raft.status().progress
            others = [m for m in sorted(raft.membership.voters) if m != self._replica.me and m in progress]

            def fitness(member: Member) -> tuple[bool, bool, bool, int]:
                known = progress[member]
                is_there = self._replica.is_connected(member.peer_id)
                return is_there, self._replica.upkeep.runs_all(member), known.is_recently_active, known.match

            target = max(others, key=fitness, default=None)
        if target is None or target not in raft.membership.voters:
            raise Refused("no-target", "there is no other voter to transfer leadership to; nothing changed")
        raft.transfer(target)
        self._replica.wake()
        return None
