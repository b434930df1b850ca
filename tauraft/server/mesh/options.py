"""Checks the application's py-libp2p host, and derives a node's identity and addresses from it."""

from __future__ import annotations

import re
from contextlib import suppress
from importlib import import_module, metadata
from typing import Any, Final

from libp2p.abc import IHost
from libp2p.crypto.keys import KeyType

from tauraft.errors import DataDirectoryError, InvalidOption
from tauraft.server.mesh.host_loop import nursery_of, remember_loop
from tauraft.storage.data_dir import DataDirectory
from tauraft.transport.libp2p.identity import peer_id_of
from tauraft.util.extras import how_to_install

OLDEST_LIBP2P: Final = (0, 8, 1)  # the same version that the extra tauraft[libp2p] requires


def prepare(host: Any, discovery: Any) -> None:
    """Check the types of ``host=`` and ``host_discovery=``, and import what the engine will need.

    Call this in the thread that creates the cluster object. Raises ``TypeError`` or ``InvalidOption``.
    """
    _check_version("libp2p" if host is None else "host")
    from tauraft.server.mesh.directory import check_discovery  # an older py-libp2p may lack what this imports

    import_module("tauraft.server.mesh.transport")
    # py-libp2p imports this when its first connection ends, and the host stops if no descriptor is free at that moment.
    with suppress(ImportError):  # a later version may not have the module
        import_module("libp2p.utils.connection_shutdown")
    if host is None:
        return
    if not isinstance(host, IHost):
        raise TypeError(f"host must be a py-libp2p host, as libp2p.new_host() returns it, got {type(host).__name__}")
    check_discovery(discovery)
    remember_loop(host)


def _check_version(option: str) -> None:
    """Refuse a py-libp2p version that is too old.

    An application may have any version if it installed py-libp2p without the extra ``tauraft[libp2p]``.
    """
    try:
        version = metadata.version("libp2p")
    except metadata.PackageNotFoundError:  # a frozen application may have no metadata
        return
    if tuple(map(int, re.findall(r"\d+", version)[:3])) < OLDEST_LIBP2P:
        raise InvalidOption(
            f"{option}= needs py-libp2p {'.'.join(map(str, OLDEST_LIBP2P))} or later, found {version}; "
            f"{how_to_install('libp2p')}",
            option=option,
        )


def listen_addresses(host: Any) -> tuple[str, ...]:
    """Return the multiaddrs on which ``host`` listens. Raises ``InvalidOption`` if it is not running."""
    nursery_of(host)
    return tuple(str(address) for address in host.get_transport_addrs())


def identity_of(host: Any) -> bytes | None:
    """Return the 32-byte seed of the host's key, or None if that is not an Ed25519 key."""
    key = host.get_private_key()
    return bytes(key.to_bytes()[:32]) if key.get_type() is KeyType.Ed25519 else None


def member_identity(host: Any, directory: DataDirectory | None) -> bytes:
    """Return the identity of a node that runs on ``host`` and stores its data in ``directory``.

    The identity is the libp2p host's private key. The node saves it in the data directory, because commands such as
    ``tauraft recover`` need it while the application is stopped.

    Raises ``InvalidOption`` if the libp2p host's key is not an Ed25519 key, and ``DataDirectoryError`` if the directory
    belongs to another identity. The other members know the directory's log and votes by its peer id, so that id must
    not change.
    """
    identity = identity_of(host)
    if identity is None:
        raise InvalidOption(
            f"a member needs a libp2p host with an Ed25519 key, but this host's key is of type "
            f"{host.get_private_key().get_type().name}; create the key with "
            "libp2p.crypto.ed25519.create_new_key_pair(), or use tauraft.Client, which accepts any key",
            option="host",
        )
    if directory is not None and (stored := directory.read_identity()) not in (None, identity):
        assert stored is not None
        raise DataDirectoryError(
            f"{directory.path} belongs to the peer {peer_id_of(stored)}, but the libp2p host is {host.get_id()}. "
            "Nothing was started or changed. Create the host with the same key pair at every start, or pass another "
            "data_dir to join as a new member. If another process runs the node of this directory, connect to it with "
            "tauraft.Client(..., data_dir=...). To restore a backup, first start a node on this libp2p host, and then "
            "restore into that node's directory",
            path=directory.path,
        )
    return identity
