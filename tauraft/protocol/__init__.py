"""The messages between a client and its replica (docs/internals/sessions.md), and how they are encoded.

A link carries immutable messages in both directions. Within one process the objects are passed; over a Unix socket or a
libp2p stream each message is one frame: the msgpack array ``[tag, field, ...]``. A tag and the order of its fields
never change (``tests/protocol/test_messages.py`` has the golden bytes); a new field needs a new tag.

**Releases.** All that two processes say to each other has one number, on which they agree when they connect (docs/internals/connections.md).
``PROTOCOLS`` are those that this release speaks. Messages, and whatever else goes over a connection, may be sent in a new form only where
its number (``Link.protocol``, ``MessageStream.protocol``, ``Carrier.protocol``) is at least that of the form.

``decode_to_replica`` and ``decode_to_client`` trust nothing: the size of a frame is checked before it is decoded, every
field has a type and a bound, and anything else raises ``MalformedFrame``, after which the link is closed. So sessions
and services need not check messages again.

Not here: what the payloads mean (``fsm.payloads``), when a message is sent (``client.session``,
``service.command_service``), and how frames are transported (``transport``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from operator import attrgetter
from typing import Any, Final, Protocol, TypeAlias

import msgpack

from tauraft.fsm.codec import limit_elements, pack_bytes
from tauraft.limits import (
    MAX_ANSWER_BYTES,
    MAX_COMMAND_BYTES,
    MAX_EVENTS_BYTES,
    MAX_FRAME_BYTES,
    MAX_KEY_BYTES,
    MAX_OUTSTANDING,
)
from tauraft.records import dataclass, transient

# The newest first. A release adds its own and drops none, so that it works with every earlier one.
PROTOCOLS: Final = (1,)
MAX_TEXT_BYTES: Final = 4096
MAX_SECRET_BYTES: Final = 64
MAX_ADDRESSES: Final = 64
MAX_MEMBERS: Final = 256
MAX_ARGUMENT_DEPTH: Final = 8
# as ``Submit.wait_ns``: do not wait; if the command would have to, the entry that finds this withdraws it
TRY_NS: Final = 1
# Among the arguments of a ``Call`` that one member passes on to another: that it does, and the peer id and the rank of its client.
FORWARDED: Final = "forwarded"
ASKED_BY: Final = "asked_by"
_INT64: Final = 1 << 63


class AnswerKind(IntEnum):
    """How a command of a session ended: with a value, an encoded error, or a confirmed withdrawal.

    STANDS answers only a withdrawal: the command had its answer already and cannot be withdrawn, so its value stands.
    """

    VALUE = 0
    ERROR = 1
    WITHDRAWN = 2
    STANDS = 3


class WatchStart(IntEnum):
    """Where a watch begins. CURSOR continues one from an earlier link; for the others, a quorum confirms the start
    first.
    """

    NOW = 0
    STATE = 1
    REVISION = 2
    CURSOR = 3


class MalformedFrame(ValueError):
    """These bytes are no message of this protocol. The link from which they came must not be used any more."""


# ---- client to replica ----


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message on every link: who connects, and the link's protocol. ``label``, ``host`` and ``pid`` are only shown to operators."""

    version: int
    label: str
    host: str
    pid: int


@dataclass(frozen=True, slots=True)
class Open:
    """Open a session, or find the one that an earlier copy of this message opened, by its ``nonce``."""

    nonce: bytes
    secret_hash: bytes
    ttl_ns: int


@dataclass(frozen=True, slots=True)
class Attach:
    """Use an open session over this link, once the replica has applied ``seen_index``."""

    session: int
    secret: bytes
    seen_index: int


@transient
class Submit:
    """One command. The client has finished with all sequences below ``acked_below`` except those in ``kept`` (docs/internals/sessions.md)."""

    session: int
    sequence: int
    acked_below: int
    wait_ns: int
    payload: bytes
    kept: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Withdraw:
    session: int
    sequence: int
    acked_below: int


@dataclass(frozen=True, slots=True)
class KeepAlive:
    """Renew a session. The ``Alive`` for the entry that renewed it has the same ``serial``, so the client knows when *that* message was
    sent.
    """

    session: int
    serial: int


@dataclass(frozen=True, slots=True)
class Close:
    session: int


@transient
class Ask:
    """A query. ``request``: the client's number for it; queries and calls are sent again on a new link.

    ``seen_index``, ``seen_now_ns``: the highest index, and the latest cluster time, that any answer has shown this client.
    """

    request: int
    consistency: str
    payload: bytes
    seen_index: int
    seen_now_ns: int = 0


@dataclass(frozen=True, slots=True)
class Call:
    """An administrative call. ``arguments``: None, bool, int, float, str, bytes, and lists and str-keyed maps of these."""

    request: int
    method: str
    arguments: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Watch:
    """Follow the rows of ``table`` with low <= key < high, as encoded keys. Empty: no bound; equal: that one key.

    ``watch``: the client's number for it. ``start`` REVISION and CURSOR: after ``since``. ``credit``: how many bytes of events may be sent.
    """

    watch: int
    table: str
    low: bytes
    high: bytes
    start: WatchStart
    cluster_id: bytes
    since: int
    credit: int


@dataclass(frozen=True, slots=True)
class Credit:
    """For a watch: how many bytes may be sent, and how many have arrived, both counted from its ``Watch`` on this link."""

    watch: int
    credit: int
    received: int


@dataclass(frozen=True, slots=True)
class Unwatch:
    watch: int


# ---- replica to client ----


@dataclass(frozen=True, slots=True)
class MemberAddress:
    peer_id: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Welcome:
    """Answers ``Hello``. ``leader``: the leader's peer id, empty if none is known."""

    version: int
    peer_id: str
    cluster_id: bytes
    leader: str
    members: tuple[MemberAddress, ...]


@dataclass(frozen=True, slots=True)
class Moved:
    """This cluster was dissolved into another one, which the replica's node joins. ``had_data`` False: no command had any effect there.

    Said when it happens, and before each later ``Welcome``, for clients that were away.
    """

    cluster_id: bytes
    had_data: bool


@dataclass(frozen=True, slots=True)
class Opened:
    nonce: bytes
    session: int
    index: int


@dataclass(frozen=True, slots=True)
class Attached:
    session: int
    index: int


@transient
class Answer:
    session: int
    sequence: int
    index: int
    kind: AnswerKind
    data: bytes


@dataclass(frozen=True, slots=True)
class Waiting:
    session: int
    sequence: int
    index: int


@dataclass(frozen=True, slots=True)
class Alive:
    session: int
    serial: int


@dataclass(frozen=True, slots=True)
class RenewNow:
    pass


@dataclass(frozen=True, slots=True)
class Closed:
    session: int


@dataclass(frozen=True, slots=True)
class Gone:
    """There is no such session, or not any more: the client has lost it."""

    session: int


@transient
class Response:
    """Answers a query or call. ``now_ns``: the cluster's time at which a query was answered."""

    request: int
    index: int
    data: bytes
    now_ns: int = 0


@dataclass(frozen=True, slots=True)
class Failed:
    """The error of a query or call (``request``), or of a submission (``request`` 0) that this replica did *not*
    accept.
    """

    request: int
    session: int
    sequence: int
    error: bytes


@dataclass(frozen=True, slots=True)
class LeaderIs:
    peer_id: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Watching:
    """The watch is registered: all changes after ``revision`` will be sent."""

    watch: int
    revision: int
    index: int
    cluster_id: bytes


@dataclass(frozen=True, slots=True)
class Events:
    """Events of a watch. ``data``: a list of records ``[is_state, is_last, revision, session, now_ns, rows]``. Rows are ``[key, old, new]``
    in a frame, and ``[key, row]`` in a state. With them the watch is complete up to ``revision``, unless the last record is only a part.
    """

    watch: int
    revision: int
    index: int
    data: bytes


ToReplica: TypeAlias = (
    Hello | Open | Attach | Submit | Withdraw | KeepAlive | Close | Ask | Call | Watch | Credit | Unwatch
)
ToClient: TypeAlias = (
    Welcome
    | Moved
    | Opened
    | Attached
    | Answer
    | Waiting
    | Alive
    | RenewNow
    | Closed
    | Gone
    | Response
    | Failed
    | LeaderIs
    | Watching
    | Events
)


class LinkUser(Protocol):
    """The client's end of a link. Called in the engine's loop, never from within its own ``send``."""

    def received(self, message: ToClient) -> None: ...

    def link_closed(self, reason: str) -> None:
        """Called once; no message is received after it."""


class Link(Protocol):
    """A connection to one replica. ``send`` never waits and never raises: what a broken link loses is sent again on the
    next one.
    """

    @property
    def peer_id(self) -> str:
        """The replica's peer id; empty until it is known."""

    @property
    def protocol(self) -> int:
        """The newest that both ends speak."""

    @property
    def is_local(self) -> bool:
        """Is the replica in this process?"""

    @property
    def is_of_host(self) -> bool:
        """Does the replica belong to the data directory that this process uses, in this process or at the directory's socket?"""

    def send(self, message: ToReplica) -> None: ...

    def send_later(self, message: ToReplica) -> None:
        """As ``send``, for a message that nobody waits for: it leaves with the next one, if that comes at once."""

    def close(self) -> None:
        """Close the link. ``LinkUser`` is not called any more, not even ``link_closed``."""


# ---- bytes ----

_Check: TypeAlias = Callable[[Any], Any]


def _unsigned(value: Any) -> int:
    if type(value) is not int or not 0 <= value < _INT64:
        raise MalformedFrame("an unsigned 63-bit number is missing")
    return value


def _bounded_bytes(most: int) -> _Check:
    def check(value: Any) -> bytes:
        if type(value) is not bytes or len(value) > most:
            raise MalformedFrame(f"at most {most} bytes are expected")
        return value

    return check


def _text(value: Any) -> str:
    # A character has at most 4 bytes: encode the text only if it could be too long.
    if type(value) is not str or (len(value) * 4 > MAX_TEXT_BYTES and len(value.encode()) > MAX_TEXT_BYTES):
        raise MalformedFrame("text is missing or too long")
    return value


def _sequences(value: Any) -> tuple[int, ...]:
    if type(value) is not tuple or len(value) > MAX_OUTSTANDING:
        raise MalformedFrame("a bounded list of sequences is missing")
    return tuple(map(_unsigned, value))


def _boolean(value: Any) -> bool:
    if type(value) is not bool:
        raise MalformedFrame("a truth value is missing")
    return value


def _addresses(value: Any) -> tuple[str, ...]:
    if type(value) is not tuple or len(value) > MAX_ADDRESSES:
        raise MalformedFrame("a bounded list of addresses is missing")
    return tuple(_text(address) for address in value)


def _members(value: Any) -> tuple[MemberAddress, ...]:
    if type(value) is not tuple or len(value) > MAX_MEMBERS:
        raise MalformedFrame("a bounded list of members is missing")
    members = []
    for item in value:
        if type(item) is not tuple or len(item) != 2:
            raise MalformedFrame("a member is a peer id and its addresses")
        members.append(MemberAddress(_text(item[0]), _addresses(item[1])))
    return tuple(members)


def _consistency(value: Any) -> str:
    if value not in ("linearizable", "lease", "stale"):
        raise MalformedFrame("unknown consistency")
    return str(value)


def _answer_kind(value: Any) -> AnswerKind:
    if type(value) is not int or value not in _ANSWER_KINDS:
        raise MalformedFrame("unknown kind of answer")
    return _ANSWER_KINDS[value]


def _arguments(value: Any) -> dict[str, Any]:
    if type(value) is not dict:
        raise MalformedFrame("arguments are a map")
    _plain(value, MAX_ARGUMENT_DEPTH)
    return value


def _plain(value: Any, depth: int) -> None:
    if depth == 0:
        raise MalformedFrame("arguments nest too deep")
    kind = type(value)
    if kind is dict:
        for key, item in value.items():
            _text(key)
            _plain(item, depth - 1)
    elif kind is tuple:
        for item in value:
            _plain(item, depth - 1)
    elif value is not None and kind not in (bool, int, float, str, bytes):
        raise MalformedFrame(f"arguments hold no {kind.__name__}")


def _watch_start(value: Any) -> WatchStart:
    try:
        return WatchStart(_unsigned(value))
    except ValueError as error:
        raise MalformedFrame("unknown start of a watch") from error


_ANSWER_KINDS = {kind.value: kind for kind in AnswerKind}  # faster than ``AnswerKind(value)``
_NONCE = _bounded_bytes(MAX_SECRET_BYTES)
_COMMAND = _bounded_bytes(MAX_COMMAND_BYTES)
_ANSWER = _bounded_bytes(MAX_ANSWER_BYTES)
_EVENTS = _bounded_bytes(MAX_EVENTS_BYTES)
_KEY = _bounded_bytes(MAX_KEY_BYTES)

# tag -> the class, and a check for each field in order. A tag is never given to another message.
_TO_REPLICA: Final[dict[int, tuple[type[Any], tuple[_Check, ...]]]] = {
    1: (Hello, (_unsigned, _text, _text, _unsigned)),
    2: (Open, (_NONCE, _NONCE, _unsigned)),
    3: (Attach, (_unsigned, _NONCE, _unsigned)),
    4: (Submit, (_unsigned, _unsigned, _unsigned, _unsigned, _COMMAND, _sequences)),
    5: (Withdraw, (_unsigned, _unsigned, _unsigned)),
    6: (KeepAlive, (_unsigned, _unsigned)),
    7: (Close, (_unsigned,)),
    8: (Ask, (_unsigned, _consistency, _COMMAND, _unsigned, _unsigned)),
    9: (Call, (_unsigned, _text, _arguments)),
    10: (Watch, (_unsigned, _text, _KEY, _KEY, _watch_start, _NONCE, _unsigned, _unsigned)),
    11: (Credit, (_unsigned, _unsigned, _unsigned)),
    12: (Unwatch, (_unsigned,)),
}
_TO_CLIENT: Final[dict[int, tuple[type[Any], tuple[_Check, ...]]]] = {
    33: (Welcome, (_unsigned, _text, _NONCE, _text, _members)),
    34: (Opened, (_NONCE, _unsigned, _unsigned)),
    35: (Attached, (_unsigned, _unsigned)),
    36: (Answer, (_unsigned, _unsigned, _unsigned, _answer_kind, _ANSWER)),
    37: (Waiting, (_unsigned, _unsigned, _unsigned)),
    38: (Alive, (_unsigned, _unsigned)),
    39: (RenewNow, ()),
    40: (Closed, (_unsigned,)),
    41: (Gone, (_unsigned,)),
    42: (Response, (_unsigned, _unsigned, _ANSWER, _unsigned)),
    43: (Failed, (_unsigned, _unsigned, _unsigned, _ANSWER)),
    44: (LeaderIs, (_text, _addresses)),
    45: (Watching, (_unsigned, _unsigned, _unsigned, _NONCE)),
    46: (Events, (_unsigned, _unsigned, _unsigned, _EVENTS)),
    47: (Moved, (_NONCE, _boolean)),
}


def _fields_of(kind: type[Any]) -> Callable[[Any], Sequence[Any]]:
    if kind is Welcome:
        return lambda m: [m.version, m.peer_id, m.cluster_id, m.leader, list(map(_fields_of(MemberAddress), m.members))]
    names = tuple(kind.__dataclass_fields__)
    return attrgetter(*names) if len(names) > 1 else lambda message: [getattr(message, name) for name in names]


_FORMS: Final = {kind: (tag, _fields_of(kind)) for tag, (kind, _) in (_TO_REPLICA | _TO_CLIENT).items()}


def encode(message: ToReplica | ToClient) -> bytes:
    """The frame of ``message``."""
    tag, fields_of = _FORMS[type(message)]
    return pack_bytes([tag, *fields_of(message)])


def decode_to_replica(frame: bytes) -> ToReplica:
    """A client's message. Raises ``MalformedFrame``."""
    message: ToReplica = _decode(frame, _TO_REPLICA)
    return message


def decode_to_client(frame: bytes) -> ToClient:
    """A replica's message. Raises ``MalformedFrame``."""
    message: ToClient = _decode(frame, _TO_CLIENT)
    return message


# A record in ``Events.data``: (is_state, is_last, revision, session, now_ns, rows); a row is the list of its encoded
# parts.
Record: TypeAlias = tuple[bool, bool, int, int | None, int, list[Any]]


def encode_records(records: Sequence[Record]) -> bytes:
    data: bytes = msgpack.packb(records)
    return data


def decode_records(data: bytes) -> list[Record]:
    """Raises ``MalformedFrame``."""
    try:
        records = msgpack.unpackb(data, max_ext_len=0)
        for is_state, is_last, revision, session, now_ns, rows in records:
            if type(is_state) is not bool or type(is_last) is not bool or type(rows) is not list:
                raise MalformedFrame("a record of a watch has other fields")
            for number in (revision, now_ns, 0 if session is None else session):
                _unsigned(number)
            size = 2 if is_state else 3
            for row in rows:
                if type(row) is not list or len(row) != size or type(row[0]) is not bytes:
                    raise MalformedFrame("a row of a watch has other fields")
                for part in row[1:]:
                    if type(part) is not bytes and (part is not None or is_state):
                        raise MalformedFrame("a row of a watch is bytes")
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise MalformedFrame("the records of a watch do not decode") from error
    return [tuple(record) for record in records]


def _decode(frame: bytes, table: dict[int, tuple[type[Any], tuple[_Check, ...]]]) -> Any:
    if len(frame) > MAX_FRAME_BYTES:
        raise MalformedFrame(f"a frame of {len(frame)} bytes is over the limit")
    try:
        limit_elements(frame)
        parts = msgpack.unpackb(frame, use_list=False, max_ext_len=0, max_map_len=1024, max_array_len=MAX_OUTSTANDING)
    except (ValueError, msgpack.UnpackException) as error:
        raise MalformedFrame("not msgpack") from error
    if type(parts) is not tuple or not parts or type(parts[0]) is not int or parts[0] not in table:
        raise MalformedFrame("unknown message")
    kind, checks = table[parts[0]]
    if len(parts) != len(checks) + 1:
        raise MalformedFrame(f"{kind.__name__} has {len(checks)} fields")
    fields = []
    for place, check in enumerate(checks, 1):
        part = parts[place]
        if check is not _unsigned:
            fields.append(check(part))
        elif type(part) is int and 0 <= part < _INT64:
            fields.append(part)  # most fields are numbers: without a call for each
        else:
            _unsigned(part)  # raises
    return kind(*fields)
