"""A driver for ``tooz``, the library that OpenStack services and others use for groups, leader election and locks.

    coordinator = tooz.coordination.get_coordinator("tauraft:///app", b"host-1")

``tooz`` finds the driver through an entry point. Each coordinator has its own cluster object, and so its own session.
If its process dies, the cluster releases its memberships, leaderships and locks after ``session_ttl`` seconds, so no
heartbeat calls are needed. Addresses are described in ``tauraft_integrations.clusters``.

By default, locks support ``acquire(shared=True)`` but not ``break_()``. With ``breakable=1`` in the address, they
support ``break_()`` but not ``acquire(shared=True)``.

A tooz group can exist without members, but a tauraft group cannot. The driver therefore records each tooz group in the
key-value store, and keeps its members in a tauraft group of the same name.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Final
from urllib.parse import SplitResult

import tooz
from tooz import coordination, locking, utils

import tauraft
from tauraft.types import as_seconds
from tauraft.util.user_input import boolean
from tauraft_integrations.clusters import START_S, Address, AnyCluster

NO_TEXT: Final = "\ufffd"


def _text(name: bytes | str) -> str:
    """Convert a tooz name, which may be arbitrary bytes, to a string. Bytes that are not UTF-8 are written in hex."""
    if isinstance(name, str):
        return name
    try:
        return name.decode()
    except UnicodeDecodeError:
        return NO_TEXT + name.hex()


def _bytes(name: str) -> bytes:
    """Convert a string from ``_text`` back to the original tooz name."""
    return bytes.fromhex(name.removeprefix(NO_TEXT)) if name.startswith(NO_TEXT) else name.encode()


def _translated[F: Callable[..., Any]](call: F) -> F:
    """Decorate a method so that tauraft's errors are re-raised as the corresponding tooz errors."""

    @functools.wraps(call)
    def translate(*arguments: Any, **named: Any) -> Any:
        try:
            return call(*arguments, **named)
        except tauraft.Unavailable as error:
            raise coordination.ToozConnectionError(str(error), cause=error) from error
        except tauraft.TauraftError as error:
            raise tooz.ToozError(str(error), cause=error) from error

    return translate  # type: ignore[return-value]


def _later[F: Callable[..., Any]](call: F) -> Callable[..., coordination.CoordinatorResult]:
    """Decorate a driver method so that it runs in the driver's executor and returns a tooz future."""
    translated = _translated(call)

    @functools.wraps(call)
    def submit(self: TauraftDriver, *arguments: Any, **named: Any) -> coordination.CoordinatorResult:
        return coordination.CoordinatorResult(self._executor.submit(translated, self, *arguments, **named))

    return submit


class TauraftLock(locking.Lock):
    """A tooz lock backed by a tauraft lock.

    There are two variants. By default, ``exclusive`` and ``shared`` are the write and read sides of a read-write lock,
    and ``break_()`` is not supported. With ``breakable=1`` in the address, ``exclusive`` is a plain lock and ``shared``
    is None. Then ``break_()`` works, and ``acquire(shared=True)`` is not supported.
    """

    def __init__(
        self, name: str, exclusive: tauraft.Lock | tauraft.RwMode, shared: tauraft.RwMode | None = None
    ) -> None:
        super().__init__(name)
        self._exclusive, self._shared = exclusive, shared
        self._holds: list[tauraft.Hold] = []

    @_translated
    def acquire(
        self, blocking: bool | float | timedelta = True, shared: bool = False, timeout: float | timedelta | None = None
    ) -> bool:
        blocking, timeout = utils.convert_blocking(as_seconds(blocking), as_seconds(timeout))
        lock = self._shared if shared else self._exclusive
        if lock is None:
            raise tooz.NotImplemented("shared locks are not available, because the coordinator's URL has breakable=1")
        try:
            self._holds.append(_acquire(lock, timeout if blocking else 0))
        except tauraft.WaitTimeout, tauraft.UpgradeRefused:
            return False
        return True

    @_translated
    def release(self) -> bool:
        try:
            self._holds.pop().release()
        except IndexError, tauraft.NotHolder:
            return False
        return True

    @_translated
    def break_(self) -> bool:
        if not isinstance(self._exclusive, tauraft.Lock):
            raise tooz.NotImplemented(
                "breaking a lock needs breakable=1 in the coordinator's URL. Note that this option disables shared "
                "locks"
            )
        return self._exclusive.break_("by tooz")

    @property
    def acquired(self) -> bool:
        return bool(self._holds)

    def is_still_owner(self) -> bool:
        try:
            self._holds[-1].verify()
        except IndexError, tauraft.LockLost:
            return False
        return True


class TauraftDriver(coordination.CoordinationDriverCachedRunWatchers, coordination.CoordinationDriverWithExecutor):
    """The tooz driver for ``tauraft://`` addresses. Create it with ``tooz.coordination.get_coordinator``."""

    CHARACTERISTICS = (
        coordination.Characteristics.NON_TIMEOUT_BASED,  # sessions renew themselves, as ZooKeeper's do
        coordination.Characteristics.DISTRIBUTED_ACROSS_THREADS,
        coordination.Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
        coordination.Characteristics.DISTRIBUTED_ACROSS_HOSTS,
        coordination.Characteristics.LINEARIZABLE,
        coordination.Characteristics.SERIALIZABLE,
    )

    def __init__(self, member_id: bytes, parsed_url: SplitResult, options: Mapping[str, Any]) -> None:
        super().__init__(member_id, parsed_url, options)
        self._id = _text(member_id)
        try:
            self._address, own = Address.parse(parsed_url.geturl(), breakable=boolean)
        except tauraft.TauraftError as error:
            raise tooz.ToozError(str(error), cause=error) from error
        self._is_breakable = own.get("breakable", False)
        self._cluster: AnyCluster
        self._memberships: dict[bytes, tauraft.Membership] = {}
        self._terms: dict[bytes, tauraft.Term] = {}

    @_translated
    def _start(self) -> None:
        self._memberships, self._terms = {}, {}
        self._cluster = self._address.make(label=self._id).start(START_S)

    @_translated
    def _stop(self) -> None:
        self._cluster.close()

    # ---- groups ----

    def _group(self, group_id: bytes) -> tauraft.Group:
        if self._cluster.kv.get(f"tooz/{_text(group_id)}") is None:
            raise coordination.GroupNotCreated(group_id)
        return self._cluster.group(f"tooz/{_text(group_id)}")

    def _changing(self, group_id: bytes) -> tauraft.Hold:
        """Acquire the lock that serializes joining and deleting a group, so that nobody joins while it is deleted."""
        return _acquire(self._cluster.lock(f"tooz-group/{_text(group_id)}"), None)

    def _member(self, group_id: bytes, member_id: bytes) -> tauraft.GroupMember:
        for member in self._group(group_id).members():
            if member.id == _text(member_id):
                return member
        raise coordination.MemberNotJoined(group_id, member_id)

    @_later
    def create_group(self, group_id: bytes) -> None:
        try:
            self._cluster.kv.put(f"tooz/{_text(group_id)}", b"", if_absent=True)
        except tauraft.CompareFailed:
            raise coordination.GroupAlreadyExist(group_id) from None

    @_later
    def delete_group(self, group_id: bytes) -> None:
        with self._changing(group_id):
            if self._group(group_id).members():
                raise coordination.GroupNotEmpty(group_id)
            self._cluster.kv.delete(f"tooz/{_text(group_id)}")

    @_later
    def get_groups(self) -> list[bytes]:
        return [_bytes(key.removeprefix("tooz/")) for key in self._cluster.kv.keys("tooz/")]

    @_later
    def join_group(self, group_id: bytes, capabilities: object = None) -> None:
        try:
            with self._changing(group_id):
                member = self._group(group_id).join(utils.dumps(capabilities), id=self._id, timeout=0)
        except tauraft.MemberExists:
            raise coordination.MemberAlreadyExist(group_id, self._member_id) from None
        self._memberships[group_id] = member
        self._joined_groups.add(group_id)

    @_later
    def leave_group(self, group_id: bytes) -> None:
        try:
            self._memberships.pop(group_id).leave()
        except KeyError, tauraft.NotHolder:
            raise coordination.MemberNotJoined(group_id, self._member_id) from None
        finally:
            self._joined_groups.discard(group_id)

    @_later
    def get_members(self, group_id: bytes) -> set[bytes]:
        return {_bytes(member.id) for member in self._group(group_id).members()}

    @_later
    def get_members_with_capabilities(self, group_id: bytes) -> dict[bytes, Any]:
        return {_bytes(member.id): utils.loads(member.metadata) for member in self._group(group_id).members()}

    @_later
    def get_member_capabilities(self, group_id: bytes, member_id: bytes) -> Any:
        return utils.loads(self._member(group_id, member_id).metadata)

    @_later
    def get_member_info(self, group_id: bytes, member_id: bytes) -> dict[str, Any]:
        member = self._member(group_id, member_id)
        return {"capabilities": utils.loads(member.metadata), "created_at": member.since, "updated_at": None}

    @_later
    def update_capabilities(self, group_id: bytes, capabilities: object) -> None:
        try:
            self._memberships[group_id].update(utils.dumps(capabilities))
        except KeyError, tauraft.NotHolder:
            raise coordination.MemberNotJoined(group_id, self._member_id) from None

    # ---- leaders ----

    def _election(self, group_id: bytes) -> tauraft.Election:
        return self._cluster.election(f"tooz/{_text(group_id)}")

    @_later
    def get_leader(self, group_id: bytes) -> bytes | None:
        leader = self._election(group_id).leader()
        return None if leader is None else _bytes(leader.value.decode())

    @_translated
    def run_elect_coordinator(self) -> None:
        """Campaign once, without waiting, in each group that has an election callback. Run the callback if elected."""
        for group_id, hooks in self._hooks_elected_leader.items():
            term = self._terms.get(group_id)
            if term is not None and not term.lost.is_set():
                continue
            try:
                self._terms[group_id] = self._election(group_id).campaign(self._id, timeout=0)
            except tauraft.WaitTimeout:
                continue
            hooks.run(coordination.LeaderElected(group_id, self._member_id))

    @_translated
    def stand_down_group_leader(self, group_id: bytes) -> bool:
        try:
            self._terms.pop(group_id).resign()
        except KeyError, tauraft.NotHolder:
            return False
        return True

    def run_watchers(self, timeout: float | timedelta | None = None) -> list[Any]:
        results: list[Any] = super().run_watchers(as_seconds(timeout))
        self.run_elect_coordinator()
        return results

    # ---- locks ----

    def get_lock(self, name: bytes | str) -> TauraftLock:
        if self._is_breakable:
            return TauraftLock(_text(name), self._cluster.lock(f"tooz/{_text(name)}"))
        lock = self._cluster.rwlock(f"tooz/{_text(name)}")
        return TauraftLock(_text(name), lock.write, lock.read)


def _acquire(lock: tauraft.Lock | tauraft.RwMode, timeout: float | timedelta | None) -> tauraft.Hold:
    """Acquire ``lock``. Raise ``Unavailable`` without a quorum, as tooz's callers expect even if they pass no timeout."""
    hold = lock.try_acquire() if timeout is None else None
    return lock.acquire(timeout) if hold is None else hold
