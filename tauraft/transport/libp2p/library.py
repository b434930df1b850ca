"""Imports only the parts of py-libp2p that tauraft needs, and provides the ``Noise`` handshake built on them.

``import libp2p`` loads a thousand modules, which takes 55 MB and most of a second, but tauraft uses only identities and
the Noise handshake. This module therefore registers the parent packages of those parts without running their code,
which would import the rest. A package's code runs as soon as one of its attributes is needed, so other users of
py-libp2p in the same process still get the whole library.
"""

from __future__ import annotations

import logging
import sys
import threading  # noqa: TID251 - for a lock, because any thread may import the library
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any

_running = threading.RLock()


class _Postponed(ModuleType):
    """A lazy module, whose code runs the first time that a missing attribute is requested."""

    def __getattr__(self, name: str) -> Any:
        with _running:
            if type(self) is _Postponed and not name.startswith("__"):
                self.__class__ = ModuleType  # type: ignore[assignment]
                assert self.__spec__ is not None and self.__spec__.loader is not None
                self.__spec__.loader.exec_module(self)
            try:
                return self.__dict__[name]
            except KeyError:
                raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}") from None


def _postpone(name: str, **names: object) -> ModuleType | None:
    """Register ``name`` as a lazy module and return it, or return None if it is already imported.

    ``names`` are placeholder attributes that importers receive until the module's code has run.
    """
    if name in sys.modules:
        return None
    parent, _, child = name.rpartition(".")
    spec = PathFinder.find_spec(name, import_module(parent).__path__ if parent else None)
    if spec is None:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    module = module_from_spec(spec)
    module.__class__ = _Postponed
    vars(module).update(names)
    sys.modules[name] = module
    if parent:
        setattr(sys.modules[parent], child, module)
    return module


# Without a handler, py-libp2p's warnings would go to stderr if the application has not configured logging.
logging.getLogger("libp2p").addHandler(logging.NullHandler())  # noqa: TID251
for _package in ("", ".transport", ".transport.quic", ".security", ".tools.anyio_service", ".utils"):
    _postpone(f"libp2p{_package}")


class _KeyOfOthers:
    """A lazy placeholder for a key type that tauraft nodes never use and that takes 0.2 s to import.

    The real class is imported only if a peer presents such a key.
    """

    def __init__(self, module: str, name: str) -> None:
        self._place = module, name

    def from_bytes(self, data: bytes) -> Any:
        module, name = self._place
        return getattr(import_module(module), name).from_bytes(data)


def _keys_of_others(module: str, *names: str) -> dict[str, object]:
    return {name: _KeyOfOthers(module, name) for name in names}


# The names that py-libp2p's modules import from these modules at import time.
_STAND_INS: dict[str, dict[str, object]] = {
    "libp2p.transport.quic.stream": {"QUICStream": object},
    "libp2p.crypto.rsa": _keys_of_others("libp2p.crypto.rsa", "RSAPrivateKey", "RSAPublicKey"),
    "libp2p.crypto.secp256k1": _keys_of_others("libp2p.crypto.secp256k1", "Secp256k1PrivateKey", "Secp256k1PublicKey"),
}
_standing_in = {module: names for module, names in _STAND_INS.items() if _postpone(module, **names) is not None}

# The handshake needs two functions from ``libp2p.utils``, whose other modules would import psutil.
_varint = import_module("libp2p.utils.varint")
for _name in ("decode_uvarint_from_stream", "encode_varint_prefixed"):
    setattr(sys.modules["libp2p.utils"], _name, getattr(_varint, _name))

from libp2p.crypto.ed25519 import create_new_key_pair as ed25519_key_pair  # noqa: E402
from libp2p.crypto.x25519 import create_new_key_pair as x25519_key_pair  # noqa: E402
from libp2p.peer.id import ID  # noqa: E402
from libp2p.security.noise.messages import NoiseExtensions, NoiseHandshakePayload  # noqa: E402
from libp2p.security.noise.patterns import PatternXX  # noqa: E402

for _module, _names in _standing_in.items():
    for _name in _names:
        vars(sys.modules[_module]).pop(_name, None)


class Noise:
    """Performs Noise handshakes for the node whose identity is ``private_key``, a 32-byte Ed25519 seed.

    Each side lists its stream muxers in the handshake in order of preference, as libp2p's specification allows
    (``stream_muxers``). The dialler thus knows the listener's muxers before it proposes one, and a man in the middle
    cannot alter the list.
    """

    def __init__(self, private_key: bytes, muxers: Sequence[str]) -> None:
        self._identity = ed25519_key_pair(private_key)
        self._static_key = x25519_key_pair().private_key
        self._muxers = muxers
        self.local_peer = ID.from_pubkey(self._identity.public_key)

    async def secure_inbound(self, way: Any) -> Any:
        """Perform the listener's side of the Noise handshake, and return py-libp2p's session."""
        return await self._handshake().handshake_inbound(way)

    async def secure_outbound(self, way: Any) -> tuple[Any, Sequence[str]]:
        """Perform the dialler's side of the Noise handshake with whichever peer answers.

        Return py-libp2p's session and the peer's list of muxers, which is empty if the peer sent none.
        """
        handshake = self._handshake()
        session = await handshake.handshake_outbound(way, None)
        extensions = NoiseHandshakePayload.deserialize(handshake.last_read).extensions
        return session, () if extensions is None else extensions.stream_muxers

    def _handshake(self) -> _Handshake:
        handshake = _Handshake(self.local_peer, self._identity.private_key, self._static_key)
        handshake.muxers = self._muxers
        return handshake


class _Handshake(PatternXX):  # type: ignore[misc]
    """A Noise handshake that also sends a list of muxers and keeps the last payload that it received.

    py-libp2p's own class sends only the identity, and discards the rest of the peer's payload.
    """

    muxers: Sequence[str] = ()
    last_read = b""

    def create_noise_state(self, prologue: bytes | None = None) -> Any:
        state = super().create_noise_state(prologue)
        read = state.read_message

        def read_message(data: bytes) -> bytes:
            self.last_read = bytes(read(data))
            return self.last_read

        state.read_message = read_message
        return state

    def make_handshake_payload(self, extensions: Any = None) -> Any:
        return super().make_handshake_payload(NoiseExtensions(stream_muxers=list(self.muxers)))
