"""The interface (``ServedReplica``) through which the session and watch services use a replica.

All methods are called in the engine's event loop and never block. Slow operations report their result later, to a
callback or listener. ``replica.Replica`` implements the interface, and the tests have an in-memory implementation. An
implementation calls its listeners only after a whole entry is applied, so that they never see a partial entry
(SAFETY 31).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from tauraft.errors import Suspended
from tauraft.fsm import Message, Query
from tauraft.protocol.calls import VersionStanding
from tauraft.records import dataclass
from tauraft.server.replica.condition import Trouble
from tauraft.server.replica.gate import Gate
from tauraft.server.state_machine import ChangeLog, Item, Outcome, SessionEvent, StoredState


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    peer_id: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Suspension:
    """The reason why a replica temporarily accepts no commands.

    ``serves_stale`` says whether stale reads still work. If it ``is_brief``, no call fails: even this host's clients
    are disconnected, so that they send their calls again.
    """

    reason: str
    serves_stale: bool
    is_brief: bool = False

    def error(self) -> Suspended:
        return Suspended(f"{self.reason}; the request was not accepted", retry_after=1.0)


class ReplicaListener(Protocol):
    def applied(self, index: int, outcomes: Sequence[Outcome], events: Sequence[SessionEvent]) -> None: ...

    def leader_changed(self, leader: LeaderInfo | None) -> None: ...


class ServedReplica(Protocol):
    peer_id: str
    namespace: str
    cluster_id: bytes
    gate: Gate
    read_lag_ns: int  # see ``Timing``
    on_trouble: Callable[[Trouble], object]  # called when the replica stops writing or applying its log

    @property
    def applied_index(self) -> int: ...

    @property
    def change_log(self) -> ChangeLog:
        """Return the log of recent changes, from which watches are served."""

    @property
    def leader(self) -> LeaderInfo | None: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def suspension(self) -> Suspension | None:
        """Return why the replica currently refuses commands and linearizable reads, or None if it accepts them."""

    @property
    def unavailable_reason(self) -> str:
        """Return why there is no leader or why the gate is closed, and otherwise "". A brief election has no reason."""

    def propose(self, items: Sequence[Item]) -> list[Item]:
        """Queue commands for the log, or forward them to the leader. They may be lost silently if the leader changes.

        Return the commands that did not fit into the queue. Raise ``InvalidCommand`` if a payload cannot be decoded,
        and ``NoLeader`` if no leader is known. After an error, none of the commands is accepted. A closed gate drops
        the commands of clients.
        """

    def stored(self, session: int, sequence: int) -> Outcome | StoredState:
        """Return the stored result of a session's command.

        If there is no result, return a ``StoredState`` that says why: the command has not been applied here, is still
        waiting, or has already been acknowledged.

        Raise ``SessionLost`` if the session does not exist.
        """

    def has_grants(self, session: int, below: int, kept: Sequence[int], /) -> bool:
        """Return whether a client's acknowledgement covers a grant, such as a lock, that could still be undone.

        An unacknowledged grant is undone when ``session`` ends. The acknowledgement covers the commands with a sequence
        number less than ``below``, except those in ``kept``.
        """

    def may_attach(self, session: int, secret: bytes, peer_id: str) -> bool:
        """Return whether the peer ``peer_id`` may use ``session`` with this ``secret`` (SAFETY 34).

        The result is False if the secret is wrong, another peer opened the session, or this replica does not know the
        session yet.
        """

    def awaits_sessions(self) -> bool:
        """Return whether a plugin awaits the keepalive of any session (SAFETY 108)."""

    def presences(self) -> Mapping[int, str]:
        """Return the presence name of each session whose process uses this replica's data directory, by session id.

        A presence name lets the replica check whether that process is still alive (see ``storage.presence``).
        """

    def read_index(self, done: Callable[[int | None], object]) -> None:
        """Start a linearizable read, and call ``done(index)`` once it is confirmed and ``index`` is applied locally.

        Call ``done(None)`` instead if there is no leader.
        """

    def when_applied(self, index: int, done: Callable[[], object]) -> None:
        """Call ``done`` once this replica has applied entry ``index``, or immediately if it already has."""

    def explained(self, outcome: Outcome) -> bytes:
        """Return the data of a failed command's outcome for a caller in this process (``ExplainedError``)."""

    def check_token(self, token_id: str) -> bool:
        """Raise ``Refused`` if this API token is revoked. Return whether the cluster's level allows revocations."""

    def attend(self) -> None:
        """Ask the leader to send new entries and commit indexes to this replica promptly.

        Call this when a client is watching, waiting or reading here. The effect lasts until the next heartbeat.
        """

    @property
    def applied_now_ns(self) -> int:
        """Return the cluster time of the last applied entry, at which linearizable queries run (SAFETY 52)."""

    @property
    def level(self) -> int:
        """The cluster level in the applied state."""

    def version_standing(self, name: str) -> VersionStanding:
        """Return which version of a plugin is active, and whether a later one is on its way."""

    def awaits_upgrade(self, payload: bytes) -> bool:
        """Return whether an encoded message must wait, because it needs a plugin version that is on its way."""

    def awaited_code(self, payload: bytes, *, needs_leader: bool) -> str:
        """Say what an encoded message needs that only other members' releases have, or return "" if it can be served."""

    @property
    def paused_plugin(self) -> str:
        """The plugin that is being migrated, or an empty string."""

    @property
    def time_reads(self) -> int:
        """Return how often query handlers have read the time. It grows during a query that depends on the time."""

    def now_of_reads_ns(self, seen_now_ns: int) -> int:
        """Return an estimate of the current cluster time, at which stale queries run. A later leader may be behind it.

        ``seen_now_ns`` is the latest time that the reading client has seen.
        """

    def answer(self, query: Query[Any], now_ns: int, *, can_wait: bool = False, has_lagged: bool = False) -> Any:
        """Run a query's handler on the applied state at time ``now_ns``, and return its result.

        Exceptions propagate. With ``can_wait``, ``Behind`` is raised if the query must wait for overdue timers.
        With ``has_lagged``, only those count that are overdue at the applied time.
        """

    def has_overdue_data(self, plugin: str, data_ns: int) -> bool:
        """Return whether the plugin has a timer on the data clock that is due at ``data_ns``."""

    def decode(self, payload: bytes) -> Message[Any]:
        """Decode the message in ``payload``. Raise ``InvalidCommand`` if it is invalid."""

    def message_classes(self, plugins: set[str]) -> Iterable[type[Message[Any]]]:
        """Return the classes of the commands and queries of ``plugins``, in every version that this process has."""

    def add_listener(self, listener: ReplicaListener) -> None: ...

    def remove_listener(self, listener: ReplicaListener) -> None: ...
