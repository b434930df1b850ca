"""The parts of py-libp2p that are used here, without the rest of it: ``Noise``, the handshake that proves who is at each end.

``import libp2p`` imports all that the library can do: a thousand modules, 55 MB and most of a second.  Used are identities and the Noise
handshake.  So the packages on the way to these are put in place without running their own code, which would import the others.  It runs as soon as
somebody asks one of them for a name: whoever else uses the library in this process finds all of it.
"""

from __future__ import annotations

import logging
import sys
import threading  # noqa: TID251 - a lock of it: the library may be asked for by any thread
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any

_running = threading.RLock()


class _Postponed(ModuleType):
    """A module whose code runs when a name of it is first missed."""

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
    """``names``: what its importers are given of it meanwhile. None: it is there already."""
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


# Its warnings would go to standard error where the application has set up no logging.
logging.getLogger("libp2p").addHandler(logging.NullHandler())  # noqa: TID251
for _package in ("", ".transport", ".transport.quic", ".security", ".tools.anyio_service", ".utils"):
    _postpone(f"libp2p{_package}")


class _KeyOfOthers:
    """Stands for a kind of keys that no node here has, and that takes a fifth of a second to import, until a peer comes with one."""

    def __init__(self, module: str, name: str) -> None:
        self._place = module, name

    def from_bytes(self, data: bytes) -> Any:
        module, name = self._place
        return getattr(import_module(module), name).from_bytes(data)


def _keys_of_others(module: str, *names: str) -> dict[str, object]:
    return {name: _KeyOfOthers(module, name) for name in names}


# What the library's modules take of others while they are imported.
_STAND_INS: dict[str, dict[str, object]] = {
    "libp2p.transport.quic.stream": {"QUICStream": object},
    "libp2p.crypto.rsa": _keys_of_others("libp2p.crypto.rsa", "RSAPrivateKey", "RSAPublicKey"),
    "libp2p.crypto.secp256k1": _keys_of_others("libp2p.crypto.secp256k1", "Secp256k1PrivateKey", "Secp256k1PublicKey"),
}
_standing_in = {module: names for module, names in _STAND_INS.items() if _postpone(module, **names) is not None}

# The handshake takes two functions of ``libp2p.utils``, whose other modules would bring psutil.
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
    """The handshake of the node whose identity is ``private_key``, an Ed25519 seed of 32 bytes.

    Each end says in it which stream muxers it speaks, the best first, as libp2p's specification provides (``stream_muxers``). So the dialler
    knows that before it proposes one, and nobody in between can change it.
    """

    def __init__(self, private_key: bytes, muxers: Sequence[str]) -> None:
        self._identity = ed25519_key_pair(private_key)
        self._static_key = x25519_key_pair().private_key
        self._muxers = muxers
        self.local_peer = ID.from_pubkey(self._identity.public_key)

    async def secure_inbound(self, way: Any) -> Any:
        """The library's session."""
        return await self._handshake().handshake_inbound(way)

    async def secure_outbound(self, way: Any) -> tuple[Any, Sequence[str]]:
        """The library's session, with whoever is there, and what that one speaks; nothing where it does not say so."""
        handshake = self._handshake()
        session = await handshake.handshake_outbound(way, None)
        extensions = NoiseHandshakePayload.deserialize(handshake.last_read).extensions
        return session, () if extensions is None else extensions.stream_muxers

    def _handshake(self) -> _Handshake:
        handshake = _Handshake(self.local_peer, self._identity.private_key, self._static_key)
        handshake.muxers = self._muxers
        return handshake


class _Handshake(PatternXX):  # type: ignore[misc]
    """The library's own says nothing beside the identity, and keeps nothing else that it reads."""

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
