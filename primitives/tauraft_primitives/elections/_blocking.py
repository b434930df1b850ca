# Generated from tauraft_primitives.elections.handle by `python -m tauraft.twin`; change that file, not this one.
"""The handles of elections: ``Election`` by name, ``Term`` for the time that it leads, and ``RaftLeadership``.

A campaign is one command, which waits in the cluster and is answered with the term's token. A term is a hold
(``tauraft.holds``): it lasts as long as the session, and is declared lost here before the cluster elects another leader.
``leadership`` is its ``with`` block. When the term is lost, the body is cancelled (only). The term is given back when the body has
ended, so that the next leader does not start beside it. If another task or thread calls ``resign`` or ``transfer``, the body is cancelled
first, and the cluster is told when it has ended.

``RaftLeadership`` is an election in which only processes stand that use the replica of the Raft leader (docs/internals/commands.md).

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Final, TypeVar

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.checks import check_count, check_id, check_seconds, check_value
from tauraft.fsm.holds import MAX_PRIORITY, Grant
from tauraft.handle import (
    Calls,
    Here,
    Holder,
    Returned,
    Signal,
    Watch,
    Frame,
    RaftStanding,
    State,
    as_bytes,
    check_callback,
    check_name,
    check_patience,
    must_have_run,
)
from tauraft.holds.blocking import Hold, SingleHoldBlock, Entered, acquire_hold, next_attempt
from tauraft.types import Bytes, instant
from tauraft_primitives.elections.messages import (
    TERMS,
    AskElection,
    Campaign,
    CampaignStanding,
    ElectionInfo,
    GetLeader,
    GiveBackTerm,
    Leader,
    Leads,
    Proclaim,
    Resign,
    TermRow,
    Transfer,
)

R = TypeVar("R")

RAFT: Final = "tauraft.raft"


class Term(Hold):
    """A leadership, until it is resigned or lost, with a fencing ``token``. ``check`` and ``verify`` raise ``LeadershipLost``."""

    value: bytes
    _body: object = None  # the task or thread whose ``with`` block it belongs to
    _asked: tuple[Command[None], ...] = ()  # commands to send when that block has ended

    def resign(self) -> None:
        """End the term, so that the next candidate is elected. Raises ``NotHolder`` when it is over.

        If another task or thread than that of its ``with`` block calls it, the body is cancelled first, and the term ends after it.
        """
        self.release()

    def release(self) -> None:
        """As ``resign``."""
        if self._is_elsewhere():
            self._cut(self._release)
        elif self._asked and not self._is_released:
            self._drop()
        else:
            super().release()

    def _drop(self) -> None:
        if self._asked:
            self._end()  # what was asked is said when the body has ended
        else:
            super()._drop()

    def proclaim(self, value: Bytes) -> None:
        """Change the value that others see. Raises ``NotHolder`` when the term is over."""
        data = as_bytes(value)
        command = Proclaim(self.name, self.token, data)
        self._must_lead()
        self._holder.submit(command)
        self.value = data

    def _transfer(self, to: int) -> None:
        command = Transfer(self.name, self.token, to)
        if self._is_elsewhere():
            # Resign as well, in case that session is no candidate any more when the body has ended.
            self._cut(command, self._release)
            return
        self._must_lead()
        try:
            self._holder.submit(command)
        except errors.Refused:
            raise  # nothing changed
        except BaseException:
            # Interrupted, or without an answer: the engine repeats it, and this process no longer leads.
            self._end()
            for rest in (command, self._release):
                self._holder.submit_soon(rest)
            raise
        self._end()

    def _is_elsewhere(self) -> bool:
        return self._body not in (None, Here.scope()) and not self._is_released and not self._tenure.is_lost

    def _cut(self, *asked: Command[None]) -> None:
        self._asked = asked
        self._tenure.lose()

    def _body_ended(self) -> None:
        self._body = None
        for command in self._asked:
            self._holder.submit_soon(command)

    def _must_lead(self) -> None:
        if self._tenure.is_lost or self._is_released:
            raise errors.NotHolder(f"token {self.token} does not lead {self.name!r} any more; nothing changed")

    def _lost(self) -> errors.LockLost:
        return errors.LeadershipLost(
            f"the leadership of {self.name!r} with token {self.token} is lost: another may lead now; stop what it stands for",
            token=self.token,
        )


class Leading(SingleHoldBlock[Term]):
    """``with election.leadership() as term``: waits to be elected, resigns at its end. May be entered again."""

    def __init__(self, campaign: Callable[[], Returned[Term]]) -> None:
        super().__init__()
        self._campaign = campaign

    def _take(self) -> Term:
        return self._campaign()

    def _exit(
        self,
        entered: Entered[Term],
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        try:
            return super()._exit(entered, kind, error, trace)
        finally:
            entered.held._body_ended()


class Election:
    """An election by name. Made without I/O; may be shared by tasks and threads.

    ``min_tenure``: the least time in seconds between this process's election and the next one, so that leadership does not change too
    often. ``on_elected(term)`` is called before ``campaign`` returns, ``on_lost(term)`` in a thread of its own.
    """

    def __init__(
        self,
        holder: Holder,
        name: str,
        *,
        min_tenure: float = 0,
        on_elected: Callable[[Term], object] | None = None,
        on_lost: Callable[[Term], object] | None = None,
    ) -> None:
        self.name = check_name(name)
        self._holder = holder
        self._min_tenure = check_seconds(min_tenure, "min_tenure", 0)
        for option, callback in (("on_elected", on_elected), ("on_lost", on_lost)):
            if callback is not None:
                check_callback(callback, option, ["term"])
        self._on_elected = on_elected
        self._on_lost = on_lost
        self._terms: list[Term] = []

    def campaign(self, value: Bytes = b"", *, priority: int = 0, timeout: float | None = None) -> Term:
        """Stand for election, and wait to be elected: higher ``priority`` first, then first come, first served.

        ``value`` is what others see of the leader. Raises ``WaitTimeout``: nobody stands, nothing is held.
        """
        check_value(as_bytes(value))
        check_count(priority, "priority", MAX_PRIORITY, -MAX_PRIORITY)
        return self._stand(as_bytes(value), priority, check_patience(timeout), None)

    def _stand(self, data: bytes, priority: int, wait_timeout: float | None, body: object) -> Term:
        """``body``: the task or thread whose ``with`` block it will belong to."""
        attempt = next_attempt()
        command = Campaign(self.name, data, priority, self._min_tenure, self._holder.whoami(), wait_timeout, attempt)

        def build(grant: Grant, started: float) -> Term:
            term = Term(
                self._holder,
                "leadership of",
                self.name,
                grant.token,
                self._holder.tenure(ttl=None, started=started, renewal=None),
                release=Resign(self.name, grant.token),
                holds=Leads(self.name, grant.token),
                ended=self._ended,
            )
            term.value = data
            term._body = body
            self._terms.append(term)
            if self._on_lost is not None:
                on_lost = self._on_lost
                term.lost.add_callback(lambda: on_lost(term))
            if self._on_elected is not None:
                must_have_run(self._on_elected(term))
            return term

        return acquire_hold(
            self._holder,
            command,
            GiveBackTerm(self.name, attempt),
            build,
            wait_timeout=wait_timeout,
            what=f"the leadership of {self.name!r}",
            ask=lambda session: CampaignStanding(self.name, session, attempt),
        )

    def leadership(self, value: Bytes = b"", *, priority: int = 0, timeout: float | None = None) -> Leading:
        """``with election.leadership() as term``: ``campaign``, with the same ``value`` and ``priority``, for a block.

        If the term is lost, the body is cancelled (blocking: it must look at ``term.lost``), and ``LeadershipLost`` is raised unless the body
        raised another error.
        """
        data = as_bytes(value)
        check_value(data)
        check_count(priority, "priority", MAX_PRIORITY, -MAX_PRIORITY)
        wait_timeout = check_patience(timeout)
        return Leading(lambda: self._stand(data, priority, wait_timeout, Here.scope()))

    def run(
        self,
        main: Callable[[Term], Returned[R]],
        value: Bytes = b"",
        *,
        priority: int = 0,
        timeout: float | None = None,
    ) -> R:
        """Call ``main(term)`` once elected, resign when it has ended, and return what it returned. ``value``, ``priority``, ``timeout``: as for
        ``campaign``.

        When the term is lost ``main`` is cancelled (blocking: it must look at ``term.lost`` or ``term.check``), and once it has ended
        ``LeadershipLost`` is raised. What it writes elsewhere is safe under ``term.token``.
        """
        Calls.check(main, "main", ["term"])
        return _under(self.leadership(value, priority=priority, timeout=timeout), main)

    def resign(self) -> None:
        """Give back the term that this handle has. Raises ``NotHolder``. See ``Term.resign``."""
        self._term().resign()

    def proclaim(self, value: Bytes) -> None:
        """Change the value of the term that this handle has. Raises ``NotHolder``."""
        check_value(as_bytes(value))
        self._term().proclaim(value)

    def transfer(self, to: int) -> None:
        """Hand leadership to the candidate of session ``to`` (its public id), whoever stands before it.

        Raises ``NotHolder``, and ``NoCandidate`` when that session does not stand: then this one still leads.
        """
        check_id(to, "to")
        self._term()._transfer(to)

    def leader(self) -> Leader | None:
        """Who leads now."""
        return self._holder.query(GetLeader(self.name))

    def info(self) -> ElectionInfo:
        """Who leads, and who stands, in order."""
        return self._holder.query(AskElection(self.name))

    def observe(self, *, since_revision: int | None = None) -> Watch[Leader | None]:
        """The present leader, then every change of the leader or of its value; None while there is none. It misses nothing, also after
        reconnects. ``since_revision``: only the changes after that revision."""
        has_begun = since_revision is not None
        watch = self._holder.watch(TERMS, key=self.name, since_revision=since_revision, with_state=not has_begun)
        return watch.map(_leaders)

    def _term(self) -> Term:
        for term in reversed(self._terms):
            return term
        self._holder.now()  # raises ``ForkedProcess`` in a forked child
        raise errors.NotHolder(f"this handle does not lead {self.name!r}; nothing changed")

    def _ended(self, term: Term) -> None:
        if term in self._terms:
            self._terms.remove(term)


class RaftLeadership(Leading):
    """Leadership of a process that uses the replica of the Raft leader: ``with cluster.raft_leadership() as term``.

    The body is cancelled when this process learns that another replica leads Raft, or when its session is lost. ``leader`` and ``observe``
    tell everyone who it is.
    """

    def __init__(self, holder: Holder) -> None:
        super().__init__(self._follow)
        self.name = RAFT
        self._holder = holder
        self._election = Election(holder, RAFT)

    def run(self, main: Callable[[Term], Returned[R]]) -> R:
        """As ``Election.run``."""
        Calls.check(main, "main", ["term"])
        return _under(self, main)

    def leader(self) -> Leader | None:
        """Who leads now; ``leader.owner.peer_id`` is the Raft leader's."""
        return self._election.leader()

    def info(self) -> ElectionInfo:
        """Who leads, and who stands."""
        return self._election.info()

    def observe(self) -> Watch[Leader | None]:
        """As ``Election.observe``."""
        return self._election.observe()

    def _follow(self) -> Term:
        while True:
            standing = self._holder.raft_standing()
            if not standing.leads:
                Signal(standing.changed).wait()
                continue
            term = self._election.campaign()
            try:
                if standing.changed.is_set:  # another replica leads Raft by now
                    term.resign()
                    continue
                return self._following(term, standing)
            except BaseException:
                term._drop()
                raise

    def _following(self, term: Term, standing: RaftStanding) -> Term:
        """Cancel the body when another replica leads Raft. The next is elected when the body has ended."""

        def cut() -> None:
            term._cut(term._release)

        term._body = Here.scope()
        term._ended = lambda term: standing.changed.remove_hook(cut)
        standing.changed.add_hook(cut)
        return term


def _under(leadership: Leading, main: Callable[[Term], Returned[R]]) -> R:
    results: list[R] = []
    with leadership as term:
        results.append(Calls.of(main, term))
    return results[0]


def _leaders(told: Frame[str, TermRow] | State[str, TermRow]) -> Iterator[Leader | None]:
    if isinstance(told, State):
        yield _leader_of(next((row for _, row in told.rows), None))
        return
    for change in told.changes:
        yield _leader_of(change.new)


def _leader_of(row: Any) -> Leader | None:
    return None if row is None else Leader(row.owner, row.value, row.token, instant(row.since_ns))
