"""The system's own commands, which are in the log beside those of plugins (docs/internals/log-and-disks.md).

Those marked *Session* are sent by a client in a session, with a sequence, and have an answer. The others are proposed
by replicas (session 0); they are recognised by their content.
"""

from __future__ import annotations

from typing import ClassVar

from tauraft.addresses import Contacts
from tauraft.fsm import Command
from tauraft.keys import Rank
from tauraft.names import SYSTEM
from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class Open(Command[int], fsm=SYSTEM):
    """Opens a session, or finds the one that this ``nonce`` opened: so it may be sent twice."""

    nonce: bytes
    secret_hash: bytes
    ttl_ns: int
    peer_id: str
    host: str
    pid: int
    label: str | None
    presence: str = (
        ""  # by this the replica of ``peer_id`` can prove that the process has ended (docs/internals/sessions.md)
    )
    rank: Rank = Rank.MEMBER  # of the key that its client has proven


@dataclass(frozen=True, slots=True)
class KeepAlive(Command[None], fsm=SYSTEM):
    """Renews sessions, given as (session, serial). Sessions that had expired by the entry's stamp were ended before it (SAFETY 16).

    The ``renewed`` event has the serial, too: it tells the client *which* of its keepalives renewed the session (docs/internals/sessions.md).
    """

    sessions: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class Close(Command[None], fsm=SYSTEM):
    """Ends a session, because its client closed it or its process is proven to have ended."""

    session: int


@dataclass(frozen=True, slots=True)
class ExpireSession(Command[None], fsm=SYSTEM):
    """Fired by a timer: ends the session, unless it was renewed meanwhile."""

    session: int


@dataclass(frozen=True, slots=True)
class Withdraw(Command[None], fsm=SYSTEM):
    """The caller gives up a wait (SAFETY 4). ``only_waiting``: fired by the wait's own time-out; it does not undo an
    answer.
    """

    session: int
    sequence: int
    acked_below: int = 0
    only_waiting: bool = False


@dataclass(frozen=True, slots=True)
class Tick(Command[None], fsm=SYSTEM):
    """Does nothing itself: the entry's stamp fires the timers that are due."""


@dataclass(frozen=True, slots=True)
class SetWall(Command[None], fsm=SYSTEM):
    """Sets the cluster's wall clock back to ``wall_ns``, because the voters' clocks were set back. All timers on that clock fire, so that
    their plugins check them again.
    """

    wall_ns: int


@dataclass(frozen=True, slots=True)
class Activate(Command[None], fsm=SYSTEM):
    """From this entry on, ``fsm_name`` runs in ``version`` (SAFETY 27). Proposed when every voter can run it."""

    fsm_name: str
    version: int
    digest: bytes
    package: str = ""  # what to install if it is missing


@dataclass(frozen=True, slots=True)
class Describe(Command[None], fsm=SYSTEM):
    """Stores the schema of a plugin's active version, or adds to it (``machine.plugin_schemas``). Needs level 3."""

    fsm_name: str
    version: int
    schema: bytes


@dataclass(frozen=True, slots=True)
class Suspend(Command[None], fsm=SYSTEM):
    """Suspends the plugin ``fsm_name``, because replicas get different results with it. It ends with ``Resume``, or when its next version
    is activated.
    """

    fsm_name: str
    version: int
    why: str


@dataclass(frozen=True, slots=True)
class Resume(Command[None], fsm=SYSTEM):
    """Ends the suspension of a plugin, when an operator knows that the plugin was not the cause. One that was retired may be activated again."""

    fsm_name: str


@dataclass(frozen=True, slots=True)
class Retire(Command[None], fsm=SYSTEM):
    """Drops the plugin ``fsm_name`` with its rows, timers and waits. From level 2 on (``machine.levels``)."""

    fsm_name: str


@dataclass(frozen=True, slots=True)
class TryVersion(Command[None], fsm=SYSTEM):
    """Has every replica try the upgrade to that version, on a copy of the state at this entry (docs/internals/releases.md)."""

    fsm_name: str
    version: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class VersionTried(Command[None], fsm=SYSTEM):
    """The result of that trial at one replica. ``number``: the revision of the trial."""

    fsm_name: str
    number: int
    peer_id: str
    incarnation: int
    state: bytes  # a digest of the upgraded copy
    error: str  # or why the upgrade failed


@dataclass(frozen=True, slots=True)
class Keep(Command[None], fsm=SYSTEM):
    """People decide that of two clusters of one name ``cluster_id`` stays. Both commit this before the other one dissolves (docs/internals/forming.md). Of several decisions the one with the greatest ``number`` counts.

    ``floor``: revisions, and so fencing tokens, go on from here at least; that is above those of the other cluster.
    """

    number: int
    cluster_id: bytes
    floor: int


@dataclass(frozen=True, slots=True)
class Dissolve(Command[None], fsm=SYSTEM):
    """This cluster ends here, and its members join the cluster ``into``: nothing after this entry has any effect (SAFETY 9).

    ``decision``: the number of the ``Keep`` by which it does so. 0: by itself; that has no effect once somebody has written anything.
    ``contacts``: members of the other cluster, with their addresses.
    """

    into: bytes
    contacts: Contacts
    decision: int = 0


@dataclass(frozen=True, slots=True)
class Announce(Command[None], fsm=SYSTEM):
    """A replica announces where it is and what it can run, at each start and change. It may be sent repeatedly."""

    peer_id: str
    incarnation: int
    addresses: tuple[str, ...]
    host: str
    machine_id: str
    disk: str  # the device under its data directory: a failure domain (SAFETY 8)
    supported: tuple[tuple[str, int, bytes], ...]  # FSM name, version, digest of the data that decides its results
    fields: bytes | None = None  # the fields of messages that it can read (``Registry.fields``); None: it does not say
    label: str = ""  # its program's; from level 2 on


@dataclass(frozen=True, slots=True)
class UseToken(Command[None], fsm=SYSTEM):
    """``peer_id`` uses a join token, if fewer than ``uses`` others have (SAFETY 35). Empty: nobody may use it any more.

    All fields have defaults, and are always given: so it waits for members that do not know it (docs/internals/releases.md).
    """

    number: str = ""
    expires_s: int = 0
    peer_id: str = ""
    uses: int = 0
    may_vote: bool = True  # else it remains a learner


@dataclass(frozen=True, slots=True)
class Barrier(Command[int], fsm=SYSTEM):
    """*Session.* Does nothing; the answer is the revision of its entry."""


@dataclass(frozen=True, slots=True)
class Transaction(Command[tuple[bytes, ...]], fsm=SYSTEM):
    """*Session.* Runs all of its messages or none; the answer has their encoded answers in order."""

    encoded_parts: ClassVar[tuple[str, ...]] = ("commands",)
    commands: tuple[bytes, ...]


# Those proposed by replicas, without a session.
UNATTENDED = (
    Open,
    KeepAlive,
    Close,
    ExpireSession,
    Withdraw,
    Tick,
    SetWall,
    Activate,
    Describe,
    Suspend,
    Resume,
    Retire,
    TryVersion,
    VersionTried,
    Keep,
    Dissolve,
    Announce,
    UseToken,
)
MESSAGES = (*UNATTENDED, Barrier, Transaction)
