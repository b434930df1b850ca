# Generated from tauraft.facade.cluster by `python -m tauraft.twin`; change that file, not this one.
"""The objects that users make: ``Cluster`` (a member, or a standby of this machine's member), ``Node`` (a node with many
namespaces) and ``Client``.

The constructors check every option (``tauraft.config``: argument, then environment, file and preset) and do no I/O. ``start`` has the
engine enter a *host*: for a cluster ``tauraft.node.host.open_host``, for a client ``tauraft.facade.client_host.open_host``. These are
imported only then, so that a client never loads the code of a member.

The sync version, ``tauraft/facade/_blocking/cluster.py``, is generated from this file.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Callable, Mapping, Sequence
from importlib import import_module
from types import TracebackType
from typing import Any, Final, Literal, Protocol, Self, TypeAlias, TypeVar, cast

from tauraft import config, errors
from tauraft.engine.engine import Engine
from tauraft.facade._blocking.caller import Caller, HostKeeper
from tauraft.facade.caller_core import Host, HostManager, OpenHost
from tauraft.facade.findings import examination
from tauraft.facade._blocking.primitives import Primitives, Session
from tauraft.fsm import Command
from tauraft.handle import Signal, check_name, check_patience, check_timeout
from tauraft.logs import get_logger
from tauraft.types import Examination, Member, MemberKeys, Sample

R = TypeVar("R")
Path: TypeAlias = str | os.PathLike[str]
Keys: TypeAlias = bytes | Sequence[bytes]
ClusterState: TypeAlias = Literal["stopped", "starting", "leader", "follower", "candidate", "learner", "standby"]


class _Unset:
    """An option that was not given: the environment, ``tauraft.toml`` or the preset has it."""

    def __repr__(self) -> str:
        return "<as configured>"


UNSET: Final[Any] = _Unset()  # typed so that signatures show the option's own type
LEAVE_TIMEOUT_S: Final = 5.0
HEAL_TIMEOUT_S: Final = 40.0  # several commits in both clusters

logger = get_logger("tauraft.cluster")


def _given(local: dict[str, Any]) -> dict[str, Any]:
    """The options that a method was called with, of its ``locals()``."""
    others = ("self", "namespace", "on_session", "signals", "_open_host", "__class__")
    return {name: value for name, value in local.items() if value is not UNSET and name not in others}


class ClusterHost(Host, Protocol):
    """This process's node, or the way to the process that runs the node of the data directory."""

    @property
    def peer_id(self) -> str: ...

    @property
    def addresses(self) -> tuple[str, ...]: ...

    @property
    def state(self) -> ClusterState: ...

    @property
    def leader(self) -> Member | None: ...

    def measurements(self) -> Sequence[Sample] | None:
        """What this process's node measures, in the engine's loop; None if another process runs the node."""


def _measurements(host: Any) -> Sequence[Sample] | None:
    return () if host is None else cast(ClusterHost, host).measurements()


class Administration(Primitives):
    """What operators do to a cluster. Any node takes the request, and passes it on to the leader where only that can do it."""

    def add_voter(self, peer_id: str, address: str | None = None) -> None:
        """Let a member vote, or a node at ``address`` that looks for a cluster. Idempotent."""
        at = None if address is None else config.check_address("address", address)
        arguments = {"peer_id": check_name(peer_id, "peer_id"), "address": at}
        self._caller.call("add_voter", arguments, None)

    def remove_server(self, peer_id: str) -> None:
        """Remove a member, which may be the leader. Idempotent. Raises ``Refused`` for the last member."""
        self._caller.call("remove_server", {"peer_id": check_name(peer_id, "peer_id")}, None)

    def member_keys(self) -> tuple[MemberKeys, ...]:
        """Which shared keys each member accepts. Drop an old one only when all accept the new."""
        told = self._caller.call("keys", {}, None)
        return tuple(MemberKeys(one["peer_id"], one["host"], tuple(one["keys"]), one["problem"]) for one in told)

    def revoke_token(self, token: str) -> None:
        """Let nobody join with this join token any more. A node that has joined with it remains a member. Idempotent."""
        invitation = config.check_token("token", token)
        self._caller.call("revoke_token", {"number": invitation.number, "expires_s": invitation.expires_s}, None)

    def transfer_leadership(self, to: str | None = None) -> None:
        """Have the member ``to`` lead, or else the one that is most up to date."""
        self._caller.call("transfer_leadership", {"to": to}, None)

    def resume_plugin(self, name: str) -> None:
        """Let a suspended plugin run again unchanged, if a fault of a machine and not its code made the replicas differ. Idempotent."""
        self._caller.call("resume_plugin", {"name": name}, None)

    def retire_plugin(self, name: str) -> tuple[str, ...]:
        """Drop a plugin that nobody needs any more, with all its rows; take a ``backup`` before. Then members can start without it. Idempotent.

        Returns the hosts of members that did not answer: they need the plugin for their next start, or `tauraft set-aside`. ``resume_plugin``
        lets it begin anew, without rows, where it is still installed.
        """
        told: dict[str, Any] = {"writing": 1}
        while told["writing"]:
            index = {"index": told["index"]} if "index" in told else {}
            told = self._caller.call("retire_plugin", {"name": name, **index}, None)
        return tuple(told["away"])

    def heal(self, keep: str = "") -> Mapping[str, Any]:
        """Of two clusters of this name that both have data, keep the one with the id ``keep``; its beginning is enough.

        The other one takes nothing any more, its members archive its data and join the kept one. Its sessions are lost, that of this object
        perhaps among them. May be repeated. Returns ``{"kept": id, "dissolved": [id, ...]}``. Raises ``SplitBrain`` if ``keep`` is left out
        and there are two.
        """
        told: Mapping[str, Any] = self._caller.call("heal", {"keep": keep}, HEAL_TIMEOUT_S)
        return told

    def snapshot(self) -> int:
        """Have this node write a snapshot, however long that takes. Returns its index once it is written and verified."""
        told: dict[str, int] = {}
        while "written" not in told:
            told = self._caller.call("snapshot", told, None)
        return told["written"]

    def examine(self) -> Examination:
        """Ask every member how it is, and judge what they say; `tauraft doctor` prints it. Takes some seconds if a member does not answer.

        A node answers also while the cluster has no leader, if this client was made with ``stale=True``.
        """
        return examination(self._caller.call("examine_all", {}, None))

    def backup(self) -> Iterator[bytes]:
        """The whole state, for ``tauraft restore``: pieces of a tar file, to be written one after another.

        with open("app.tar", "wb") as file:
            for piece in cluster.backup():
                file.write(piece)

        It has all that was acknowledged before the first piece was asked for, at one revision; the cluster goes on meanwhile. Keep the file
        as you keep the cluster's key: it is not encrypted. If an error is raised (``Unavailable``, ``Refused``), the file is incomplete.
        """
        told: dict[str, Any] = {}
        while "id" not in told:
            told = self._caller.call("begin_backup", told, None)
        offset = 0
        while offset < told["size"]:
            asked = {"id": told["id"], "offset": offset, "peer_id": told["peer_id"]}
            piece: bytes = self._caller.call("read_backup", asked, None)
            yield piece
            offset += len(piece)


class Cluster(Administration):
    """This process's part in the cluster ``namespace``: it joins the cluster, or starts it.

    with tauraft.Cluster("/raft/app") as cluster:
        cluster.kv.put("greeting", b"hello")
        with cluster.lock("nightly-report") as hold:
            ...

    On one machine no option is needed. On several, give each of them the same: ``listen=["0.0.0.0:4001"]``, ``peers=["host1:4001", ...]``,
    ``key_file=`` (`tauraft key new` makes one) and ``expect=3``. What is not given is read from the environment (``TAURAFT_EXPECT``) and
    ``tauraft.toml``.

    This process: ``label``: its name, shown to others. ``timeout``: seconds that a plain call waits for its answer (10). ``session_ttl``:
    seconds after which others get what it held, if its host dies (10). ``on_session(session)``: called, on a thread of its own, when another
    session has taken the place of a lost one. ``signals=True``: SIGTERM leaves the ``with`` block, and so frees at once what the
    program holds, and ends it.

    Its node: ``data_dir``: where the data is; processes that share it are one member. ``storage="memory"``: nothing is kept, and the node is
    alone. ``snapshot_dir``: where snapshots are, if not there. ``history_bytes``, ``sql_memory_bytes``: how much SQL may take of the disk and
    of the memory. ``plugins``: modules or state machines, besides those that are installed. ``on_close="leave"``: it is no member any more
    when it closes.

    Who finds whom: ``listen``: addresses of this host. ``peers``: addresses of others; dead ones do no harm. ``discovery``: ``local``, ``lan``,
    ``dns:NAME:PORT``, ``rendezvous:HOST:PORT``. ``encryption_key``, ``key_file``: the key that all share; ``join_token``: in place of it, once.
    ``allow``: the peer ids that may connect. ``insecure=True``: without any key.

    The cluster: ``expect``: how many nodes form it; then there is never a second one. ``max_voters``: more members than these (5) do not vote.
    ``forget_after``: seconds after which a member is removed that nobody has heard. ``preset``: ``local``, ``regional`` or ``global``: how soon
    a leader counts as lost. ``max_level``: keeps the way back to an older release open. ``bootstrap_timeout``, ``bootstrap_threshold``,
    ``force_bootstrap``: how long a new node looks for others before it forms a cluster alone. ``lease_reads``: only False, for programs that pass it.
    """

    def __init__(
        self,
        namespace: str,
        *,
        data_dir: Path | None = UNSET,
        preset: Literal["local", "regional", "global"] = UNSET,
        storage: Literal["segment", "memory"] | str = UNSET,
        listen: Sequence[str] = UNSET,
        peers: Sequence[str] = UNSET,
        discovery: Sequence[str] = UNSET,
        expect: int | None = UNSET,
        max_voters: int = UNSET,
        forget_after: float = UNSET,
        max_level: int | None = UNSET,
        bootstrap_timeout: float | None = UNSET,
        bootstrap_threshold: float = UNSET,
        force_bootstrap: bool = UNSET,
        encryption_key: Keys | None = UNSET,
        key_file: Path | None = UNSET,
        allow: Sequence[str] = UNSET,
        join_token: str | None = UNSET,
        insecure: bool = UNSET,
        plugins: Sequence[object] = UNSET,
        session_ttl: float = UNSET,
        timeout: float = UNSET,
        lease_reads: bool = UNSET,
        snapshot_dir: Path | None = UNSET,
        history_bytes: int = UNSET,
        sql_memory_bytes: int = UNSET,
        on_close: Literal["stay", "leave"] = UNSET,
        label: str | None = UNSET,
        on_session: Callable[[Session], object] | None = None,
        signals: bool = False,
        _open_host: OpenHost | None = None,
    ) -> None:
        self.options = config.cluster_options(namespace, _given(locals()))
        caller = Caller(
            _open_host or self._enter_node,
            timeout=self.options.timeout,
            session_ttl=self.options.session_ttl,
            label=self.options.label,
        )
        super().__init__(self.options.namespace, caller, on_session, signals)

    def _enter_node(self, engine: Engine) -> HostManager:
        opened: HostManager = import_module("tauraft.node.host").open_host(self.options, engine)
        return opened

    @property
    def _host(self) -> ClusterHost | None:
        """Raises ``ForkedProcess`` in a forked child, which has only a copy from the moment of the fork."""
        self._caller.must_be_own()
        return cast("ClusterHost | None", self._caller.host)

    @property
    def is_leader(self) -> bool:
        """Whether the leader's replica runs in this process."""
        return self.state == "leader"

    @property
    def leader(self) -> Member | None:
        """The leader as far as this process knows, without a round trip."""
        return None if self._host is None or not self._caller.is_open else self._host.leader

    @property
    def state(self) -> ClusterState:
        """The state of the replica that this process uses. ``standby``: another process of the data directory runs it."""
        host = self._host
        if self._caller.has_ended:
            return "stopped"
        if host is None:
            return "starting" if self._caller.has_begun else "stopped"
        return host.state

    @property
    def peer_id(self) -> str:
        """The identity of the data directory, which its standbys share. Raises ``Shutdown`` before the start."""
        return self._started().peer_id

    @property
    def addresses(self) -> tuple[str, ...]:
        """Multiaddrs with ``/p2p/<peer id>``, to give to ``peers=`` and ``addresses=``."""
        return self._started().addresses

    def _started(self) -> ClusterHost:
        host = self._host
        if host is None:
            raise errors.Shutdown("not started yet: use `with`, or call start()")
        return host

    def metrics(self) -> tuple[Sample, ...]:
        """What this node measures: ``Sample(name, kind, value, labels)``, as `/metrics` has them. It answers as soon as it begins to start,
        and without a leader.

        Raises ``Unavailable`` if the thread that runs the node does not answer in time.
        """
        found = self._caller.look(_measurements, None)
        return super().metrics() if found is None else tuple(found)

    def start(self, timeout: float | None = None, *, waits_for_plugins: bool = False) -> Self:
        """Returns when it can serve. Raises ``NoLeader`` when time runs out, and ``PluginMissing`` if this process lacks a plugin of the
        cluster.

        ``waits_for_plugins``: in that case the node votes, and the start waits until another member serves this process.
        """
        self._caller.waits_for_plugins = waits_for_plugins
        return super().start(timeout)

    def wait_until_stopped(self) -> None:
        """Wait until it is closed. If its node stops by itself, because of a failed disk for example, this raises the error."""
        self._started()
        Signal(self._caller.has_stopped).wait()
        if self._caller.failure is not None:
            raise self._caller.failure

    def _leave(self) -> None:
        """With ``on_close="leave"`` the member is removed, unless it is the last one."""
        is_ours = self.options.on_close == "leave" and not self._caller.is_forked
        if is_ours and self.state in ("leader", "follower", "learner", "candidate"):
            try:
                self._caller.call("remove_server", {"peer_id": self.peer_id}, LEAVE_TIMEOUT_S)
            except errors.TauraftError as error:
                logger.warning("%s closes as a member after all: %s", self.namespace, error)

    def apply(self, command: Command[R], *, timeout: float | None = None, forward: bool = True) -> R:
        """As ``submit``, with ``timeout`` of 60 s at most. ``forward=False``: raises ``NotLeader`` unless this process leads."""
        seconds = check_timeout(timeout)
        if not forward and not self.is_leader:
            leader = self.leader
            where = "no leader is known" if leader is None else f"{leader.peer_id} on {leader.host} leads"
            raise errors.NotLeader(f"this process does not lead: {where}; nothing was sent", leader=leader)
        return self._caller.submit(command, seconds)


class Node:
    """One data directory, identity and port for many namespaces. Each ``cluster`` of it is started on its own.

    If another process runs the node of this directory, this one is its standby and uses that node. ``data_dir``, ``preset``, ``listen``,
    ``peers``, ``discovery``, ``encryption_key``, ``key_file``, ``insecure`` and ``plugins`` are as for ``Cluster``.
    """

    def __init__(
        self,
        *,
        data_dir: Path,
        preset: Literal["local", "regional", "global"] = UNSET,
        listen: Sequence[str] = UNSET,
        peers: Sequence[str] = UNSET,
        discovery: Sequence[str] = UNSET,
        encryption_key: Keys | None = UNSET,
        key_file: Path | None = UNSET,
        insecure: bool = UNSET,
        plugins: Sequence[object] = UNSET,
    ) -> None:
        self.options = config.node_options(_given(locals()))
        self._clusters: list[Cluster] = []
        self._keeper = HostKeeper(self._enter)

    def _enter(self, engine: Engine) -> Any:
        return import_module("tauraft.node.host").open_node(self.options, engine)

    def start(self, timeout: float | None = None) -> Self:
        """Returns when clusters can be started on it. Raises ``DataDirectoryError`` and the like."""
        if self._keeper.is_forked:
            self.close()  # this process's copy
        if self._keeper.may_follow:
            self._keeper = HostKeeper(self._enter)
        self._keeper.start(check_patience(timeout))
        return self

    def close(self, timeout: float | None = None) -> None:
        """Close its clusters, then the node. May be called twice."""
        for cluster in self._clusters:
            cluster.close(timeout)
        self._keeper.close(check_patience(timeout))

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def peer_id(self) -> str:
        """The identity of the data directory. Raises ``Shutdown`` before the start; a standby knows it once one of its clusters has
        started."""
        peer_id: str = self._started().peer_id
        return peer_id

    @property
    def addresses(self) -> tuple[str, ...]:
        """Multiaddrs with ``/p2p/<peer id>``; all its namespaces share them."""
        addresses: tuple[str, ...] = self._started().addresses
        return addresses

    def _started(self) -> Any:
        if not self._keeper.is_open or self._keeper.kept is None:
            raise errors.Shutdown("the node is not running: use `with`, or call start(), before its clusters start")
        return self._keeper.kept

    def cluster(
        self,
        namespace: str,
        *,
        expect: int | None = UNSET,
        force_bootstrap: bool = UNSET,
        session_ttl: float = UNSET,
        timeout: float = UNSET,
    ) -> Cluster:
        """This process's part in the cluster ``namespace``, on this node. Start it with ``with`` or ``start()``.

        ``expect``, ``force_bootstrap``, ``session_ttl`` and ``timeout`` are as for ``Cluster``.
        """
        given = _given(locals()) | dict(config.shared_options(self.options))

        def enter(engine: Engine) -> HostManager:
            opened: HostManager = import_module("tauraft.node.host").open_namespace(self._started(), made.options)
            return opened

        made = Cluster(namespace, **given, _open_host=enter)
        self._clusters.append(made)
        return made


class Client(Administration):
    """The same primitives in a process without a replica.

    ``addresses``: where nodes are; without any it uses the node of this machine, that of ``data_dir`` if it is given. ``stale``: it only
    reads, has no session, and each node answers from its own state, also when the majority is lost. ``encryption_key``, ``key_file``,
    ``insecure``, ``session_ttl``, ``timeout``, ``label``, ``on_session`` and ``signals`` are as for ``Cluster``.
    """

    def __init__(
        self,
        namespace: str,
        addresses: Sequence[str] = UNSET,
        *,
        data_dir: Path | None = UNSET,
        encryption_key: Keys | None = UNSET,
        key_file: Path | None = UNSET,
        insecure: bool = UNSET,
        session_ttl: float = UNSET,
        stale: bool = UNSET,
        timeout: float = UNSET,
        label: str | None = UNSET,
        on_session: Callable[[Session], object] | None = None,
        signals: bool = False,
        _open_host: OpenHost | None = None,
    ) -> None:
        self.options = config.client_options(namespace, _given(locals()))
        caller = Caller(
            _open_host or self._enter_client,
            timeout=self.options.timeout,
            session_ttl=self.options.session_ttl,
            label=self.options.label,
            only_reads=self.options.stale,
        )
        super().__init__(self.options.namespace, caller, on_session, signals)

    def _enter_client(self, engine: Engine) -> HostManager:
        opened: HostManager = import_module("tauraft.facade.client_host").open_host(self.options, engine)
        return opened
