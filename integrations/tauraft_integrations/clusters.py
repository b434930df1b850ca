"""Turns an address in a library's settings, such as ``tauraft:///app``, into a started cluster object.

Libraries are configured with an address rather than an object, and they create many backends from one address without
closing them. All users of one address in a process therefore share one cluster object, which is closed when the process
exits. A forked process gets its own. In Django's tests, every address leads to a cluster in memory.

    tauraft:///app                 join /raft/app as a member, with the options from the environment and tauraft.toml
    tauraft:///app?data_dir=/var/lib/app/tauraft&expect=3
    tauraft://10.0.0.5:4001/app    connect as a client to that node; separate several nodes with commas
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from types import MappingProxyType
from typing import Any, Final, TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

import tauraft
from tauraft.handle import is_in_django_tests
from tauraft.util.user_input import boolean, clean, listed, seconds, whole
from tauraft.util.waits import wait_in_steps

AnyCluster: TypeAlias = tauraft.Cluster | tauraft.Client

# Forming a cluster takes a few seconds. After this long, callers get an error that explains the delay.
START_S: Final = 30.0
LONGEST_KEY: Final = 512  # bytes
AGAIN_S: Final = 1.0  # how long each further call waits once the start has taken more than START_S


def fitting(name: str) -> str:
    """Return ``name``, shortened if necessary to fit the cluster's limit on the length of keys.

    Other libraries allow names of any length. A name that is too long is truncated, and a hash of the full name is
    appended.
    """
    data = name.encode()
    if len(data) <= LONGEST_KEY:
        return name
    digest = f"#{sha256(data).hexdigest()}"
    return data[: LONGEST_KEY - len(digest)].decode(errors="ignore") + digest


def _list(text: str) -> list[str]:
    return list(listed(text))


_OF_CLIENTS: Final[Mapping[str, Callable[[str], Any]]] = MappingProxyType(
    {
        "data_dir": str,
        "key_file": str,
        "label": str,
        "session_ttl": seconds,
        "timeout": seconds,
        "shutdown_timeout": seconds,
        "insecure": boolean,
    }
)
_OF_MEMBERS: Final[Mapping[str, Callable[[str], Any]]] = MappingProxyType(
    {
        **_OF_CLIENTS,
        "preset": str,
        "storage": str,
        "listen": _list,
        "peers": _list,
        "discovery": _list,
        "expect": whole,
    }
)


@dataclass(frozen=True, slots=True)
class Address:
    """A parsed ``tauraft://`` address.

    ``nodes`` lists the nodes to connect to as a client. If it is empty, this process joins as a member.
    """

    namespace: str
    nodes: tuple[str, ...]
    options: Mapping[str, Any]

    @classmethod
    def parse(cls, uri: str, **others: Callable[[str], Any]) -> tuple[Address, dict[str, Any]]:
        """Parse ``uri``, and return the address together with the values of the caller's own options.

        ``others`` maps the name of each extra option that the caller accepts to a function that parses it. Raises
        ``InvalidOption`` or ``InvalidNamespace`` if the address is invalid.
        """
        parts = urlsplit(clean(uri))
        if "@" in parts.netloc:
            raise tauraft.InvalidOption(
                "a tauraft:// address cannot have a user or a password; put the key in a file, and add ?key_file=PATH",
                option="addresses",
            )
        uri = uri.partition("?")[0]  # errors quote it, and a key may have been put into the query
        nodes = listed(unquote(parts.netloc)) if parts.netloc else ()
        known = _OF_CLIENTS if nodes else _OF_MEMBERS
        options: dict[str, Any] = {}
        for name, text in parse_qsl(parts.query, keep_blank_values=True):
            read = others.get(name) or known.get(name)
            if read is None:
                raise tauraft.InvalidOption(
                    f"{uri}: there is no option {name!r} here; use one of {', '.join(sorted({*known, *others}))}",
                    option=name,
                )
            try:
                options[name] = read(text)
            except (ValueError, KeyError) as error:
                why = f": {error}" if isinstance(error, ValueError) else ""
                raise tauraft.InvalidOption(f"{uri}: {name} cannot be {text!r}{why}", option=name) from None
        if parts.path in ("", "/"):
            raise tauraft.InvalidNamespace(
                f"{uri} names no cluster; add the cluster's name, for example tauraft:///app for /raft/app",
                option="namespace",
            )
        own = {name: options.pop(name) for name in others if name in options}
        return cls(f"/raft{unquote(parts.path)}", nodes, options), own

    def make(self, **more: Any) -> AnyCluster:
        """Create an unstarted ``Cluster`` or ``Client``. ``more`` gives defaults for options that the address omits."""
        options = {**more, **self.options}
        if self.nodes and not is_in_django_tests():
            return tauraft.Client(self.namespace, self.nodes, **options)
        return tauraft.Cluster(self.namespace, **options)

    def make_async(self) -> tauraft.AsyncCluster | tauraft.AsyncClient:
        """Create an unstarted ``AsyncCluster`` or ``AsyncClient`` for this address."""
        if self.nodes and not is_in_django_tests():
            return tauraft.AsyncClient(self.namespace, self.nodes, **self.options)
        return tauraft.AsyncCluster(self.namespace, **self.options)


class _Shared:
    """The cluster object that all users of one address share in this process.

    A background thread starts it, and retries while the cluster is unavailable. All callers wait for that one thread.
    """

    def __init__(self, address: Address) -> None:
        self._address = address
        self._began_s = time.monotonic()
        self._is_over = threading.Event()
        self._cluster: AnyCluster | None = None
        self._error: BaseException | None = None
        threading.Thread(target=self._start, name="tauraft-start", daemon=True).start()

    @property
    def has_failed(self) -> bool:
        """Whether starting has failed permanently, so that the background thread has stopped retrying."""
        return self._is_over.is_set() and self._cluster is None

    def _start(self) -> None:
        while not self._is_over.is_set():
            try:
                self._cluster = self._address.make().start(START_S)
            except tauraft.Unavailable as error:
                self._error = error
                continue
            except BaseException as error:
                self._error = error
            self._is_over.set()

    def started(self) -> AnyCluster:
        wait_in_steps(self._is_over.wait, max(AGAIN_S, self._began_s + START_S - time.monotonic()))
        if self._cluster is not None:
            return self._cluster
        raise self._error or tauraft.NoLeader(
            f"the cluster {self._address.namespace} has not started yet; try again later"
        )

    def close(self) -> None:
        self._is_over.set()
        if self._cluster is not None:
            self._cluster.close()


_shared: dict[tuple[int, str, bool], _Shared] = {}
_making = threading.Lock()
_process = os.getpid()


def _unlocked() -> None:
    global _making, _process
    _making, _process = threading.Lock(), os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_unlocked)  # another thread may have held the lock during the fork


def check_address(uri: str) -> None:
    """Raise an error if ``uri`` is not a valid ``tauraft://`` address. This does not connect to anything."""
    Address.parse(uri)[0].make()


def cluster_at(uri: str) -> AnyCluster:
    """Return this process's shared cluster object for ``uri``, starting it if necessary.

    Raises ``NoLeader`` if the cluster is not ready within ``START_S``. After that failure, each call waits only one
    second for the cluster to become ready.
    """
    if os.getpid() != _process:
        _unlocked()  # forked by C code, such as uWSGI, which does not run Python's fork hooks
    key = os.getpid(), uri, is_in_django_tests()  # a project's own test script may have opened the real cluster first
    with _making:
        shared = _shared.get(key)
        if shared is None or shared.has_failed:
            shared = _shared[key] = _Shared(Address.parse(uri)[0])
    return shared.started()
