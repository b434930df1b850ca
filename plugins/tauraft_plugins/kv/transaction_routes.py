"""The routes of the JSON API that change several keys atomically: transactions, and deleting by prefix.

Every path below ``/kv/`` is a key, so these routes are at ``/kv`` itself and at ``/transactions/kv``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from tauraft.errors import InvalidArgument, TooLarge
from tauraft.fsm import Command, Query
from tauraft.fsm.checks import check_count, check_name
from tauraft.handle import decode_part, encode_part
from tauraft.http import Call, Int32, route
from tauraft_plugins.kv.fsm import MAX_DELETED
from tauraft_plugins.kv.routes import Deleted
from tauraft_primitives.fencing.messages import CheckHold
from tauraft_primitives.kv.handle import after_prefix
from tauraft_primitives.kv.messages import Compare, Delete, DeleteRange, Entry, Get, Put, PutIf, Transact

Part = Command[Any] | Query[Any]


@dataclass(frozen=True, slots=True)
class Condition:
    key: str
    op: Literal["==", "!=", "<", "<=", ">", ">="] = "=="
    value: bytes | None = None
    revision: int | None = None
    created_revision: int | None = None
    version: int | None = None
    exists: bool | None = None

    def __post_init__(self) -> None:
        self.compare()

    def compare(self) -> Compare:
        field: Any = _only_field(self, "value", "revision", "created_revision", "version", "exists")
        return Compare(self.key, field, self.op, getattr(self, field))


@dataclass(frozen=True, slots=True)
class KeyWrite:
    key: str
    value: bytes
    ttl: float | None = None
    ephemeral: bool = False


@dataclass(frozen=True, slots=True)
class Operation:
    put: KeyWrite | None = None
    get: str | None = None
    delete: str | None = None
    delete_prefix: str | None = None

    def __post_init__(self) -> None:
        _only_field(self, "put", "get", "delete", "delete_prefix")

    def message(self) -> Part:
        if (put := self.put) is not None:
            return PutIf(put.key, put.value, put.ttl, attach=0) if put.ephemeral else Put(put.key, put.value, put.ttl)
        if self.get is not None:
            return Get(self.get)
        if self.delete is not None:
            return Delete(self.delete)
        return _deletion(self.delete_prefix or "", "delete_prefix")


@dataclass(frozen=True, slots=True)
class OperationResult:
    revision: int | None = None
    entry: Entry | None = None
    deleted: Int32 | None = None


@dataclass(frozen=True, slots=True)
class KeysTransacted:
    succeeded: bool
    revision: int
    results: tuple[OperationResult, ...]


@route("POST", "/transactions/kv")
async def transact_keys(
    call: Call,
    when: tuple[Condition, ...] = (),
    then: tuple[Operation, ...] = (),
    otherwise: tuple[Operation, ...] = (),
    if_token: int | None = None,
) -> KeysTransacted:
    """Atomically run `then` if all conditions in `when` hold, and `otherwise` if not. Each list has up to 1,000 items.

    A condition has a `key`, and one of `value`, `revision`, `created_revision`, `version` and `exists`, which it
    compares with `op` (`==` by default). The revisions and the version of a missing key are 0.

    An operation has one of `put`, `get`, `delete` and `delete_prefix`. `results` has an item for each operation that
    ran, with the `revision` of a put, the `entry` of a get (null if the key does not exist), or the number of keys
    `deleted`.

    A false condition is not an error, so check `succeeded`. With `if_token`, nothing runs and the request fails with
    `not-holder` unless that fencing token is still valid.
    """
    branches = [[one.message() for one in branch] for branch in (then, otherwise)]
    command = Transact(tuple(one.compare() for one in when), *[tuple(map(encode_part, one)) for one in branches])
    if if_token is None:
        done = await call.submit(command)
    else:
        _, done = await call.transaction(CheckHold(if_token), command)
    ran = zip(branches[0 if done.succeeded else 1], done.results, strict=True)
    return KeysTransacted(done.succeeded, done.revision, tuple(_result(part, data) for part, data in ran))


@route("DELETE", "/kv")
async def delete_keys(call: Call, prefix: str, limit: Int32 | None = None) -> Deleted:
    """Atomically delete the keys that start with `prefix`, which must not be empty, and return their number.

    This fails with `too-large` if more than 50,000 keys match. With `limit`, only that many keys are deleted, lowest
    first. To delete any number of keys, repeat such a request with new idempotency keys until `deleted` is 0.
    """
    command = _deletion(prefix, "prefix", None if limit is None else check_count(limit, "limit", MAX_DELETED))
    try:
        return Deleted(await call.submit(command))
    except TooLarge:  # the original message is written for Python callers
        raise TooLarge(
            f"more than {MAX_DELETED:,} keys start with {prefix!r}, so nothing was deleted; add ?limit=1000, and repeat "
            "the request until it deletes no key",
            option="prefix",
        ) from None


def _deletion(prefix: str, option: str, most: int | None = None) -> DeleteRange:
    # An unset variable in a script must not delete every key.
    if not prefix:
        raise InvalidArgument(f"{option} is empty, which would delete every key; nothing was sent", option=option)
    return DeleteRange(check_name(prefix, option), after_prefix(prefix), most)


def _only_field(record: object, *names: str) -> str:
    """Return the one of ``names`` that is set. The server reports the ``ValueError`` with its place in the body."""
    given = [name for name in names if getattr(record, name) is not None]
    if len(given) != 1:
        raise ValueError(f"expected exactly one of {', '.join(names)}, got {' and '.join(given) or 'none'}")
    return given[0]


def _result(part: Part, data: bytes) -> OperationResult:
    answer = decode_part(part, data)
    match part:
        case Put():
            return OperationResult(revision=answer)
        case PutIf():
            return OperationResult(revision=answer.revision)
        case Get():
            return OperationResult(entry=answer)
    return OperationResult(deleted=answer)


ROUTES: Final = (transact_keys, delete_keys)
