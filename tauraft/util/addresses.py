"""Parses and formats node addresses, such as ``10.0.0.6:4001`` and ``/ip4/10.0.0.6/tcp/4001``.

Internally, an address is a multiaddr of the form ``/ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT``. The suffix ``/p2p/ID`` names
the peer that must answer there. Without it any peer may answer: the handshake proves the peer's identity, and the
shared key or the allow-list decides whether it is trusted.

On the application's libp2p host, an address may also name another transport, such as WebSocket. Only that host can
dial it, and it needs the peer id.

``normal`` converts user input to a multiaddr. ``reachable`` selects the node's own addresses that others can use, and
``as_seen`` corrects a peer's advertised addresses using the source address of its connection.

This module does no I/O. ``tauraft.engine.resolver`` resolves host names, and callers pass in the addresses of the
network interfaces.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_address
from typing import Final, TypeAlias

from tauraft.util.user_input import clean

# The members of a cluster, each as its peer id and its addresses.
Contacts: TypeAlias = tuple[tuple[str, tuple[str, ...]], ...]

_HOST: Final = re.compile(
    r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?(\.[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?)*\.?"
)
_PEER_ID: Final = re.compile(r"[A-Za-z0-9]+")
_KINDS: Final = ("ip4", "ip6", "dns", "dns4", "dns6")
_OTHER_TRANSPORT: Final = re.compile(
    r"(?P<host>/[^/]+/[^/]+)/(?P<protocol>tcp|udp)/(?P<port>[^/]+)"
    r"(?P<layers>(/(ws|wss|tls|quic|quic-v1|webtransport|webrtc|webrtc-direct|(p2p/\w+/)?p2p-circuit"
    r"|(sni|certhash)/[\w.-]+))+)(?P<peer>/p2p/[^/]+)?",
    re.ASCII,
)


def normal(text: str, *, on_host: bool = False) -> str:
    """Convert an address to a multiaddr. Raises ``ValueError`` with the reason if the address is invalid.

    With ``on_host``, the address may name any transport of a libp2p host.

    >>> normal("10.0.0.6:4001"), normal("[fd00::6]:4001"), normal("db1.internal:4001")
    ('/ip4/10.0.0.6/tcp/4001', '/ip6/fd00::6/tcp/4001', '/dns/db1.internal/tcp/4001')
    """
    text = clean(text)
    scheme, found, rest = text.partition("://")
    if found:
        raise ValueError(
            f"the address must not be a URL; leave out {scheme}://, and write {rest.strip('/') or 'HOST:PORT'}"
        )
    if text.startswith("/"):
        text = re.sub(r"/ipfs/(?=[^/]+$)", "/p2p/", text)  # older libp2p programs write /ipfs/ID
        if other := _OTHER_TRANSPORT.fullmatch(text):
            return _of_other_transport(other, on_host=on_host)
        parts = text.split("/")
        if (
            len(parts) not in (5, 7)
            or parts[1] not in _KINDS
            or parts[3] != "tcp"
            or (parts[5:6] or ["p2p"]) != ["p2p"]
        ):
            raise ValueError(
                "a multiaddr must have the form /ip4/10.0.0.5/tcp/4001 or /dns4/db1.internal/tcp/4001, with or "
                "without /p2p/ID"
            )
        kind, host, port, peer_id = parts[1], parts[2], parts[4], parts[6] if len(parts) == 7 else None
    else:
        host, colon, port = text.rpartition(":")
        if not colon:
            raise ValueError("the address has no port; write HOST:PORT")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            raise ValueError("an IPv6 address must be in brackets, like [fd00::5]:4001")
        kind, peer_id = _kind_of(host), None
    if not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"the port must be a number from 0 to 65535, got {port!r}")
    if kind.startswith("dns"):
        if re.fullmatch(r"\d+(\.\d+){3}", host) and any(int(part) > 255 for part in host.split(".")):
            # Do not accept this as a host name either, because its DNS lookup would be retried forever.
            raise ValueError(f"{host!r} is not a valid IPv4 address: each of its numbers must be at most 255")
        if not _HOST.fullmatch(host):
            raise ValueError(f"{host!r} is not a valid host name")
    elif _kind_of(host) != kind:
        raise ValueError(f"{host!r} is not a valid {'IPv4' if kind == 'ip4' else 'IPv6'} address")
    if peer_id is not None and not _PEER_ID.fullmatch(peer_id):
        raise ValueError(f"{peer_id!r} is not a valid peer id: it may contain only letters and digits")
    return f"/{kind}/{host}/tcp/{int(port)}" + ("" if peer_id is None else f"/p2p/{meant_peer_id(peer_id)}")


def _of_other_transport(address: re.Match[str], *, on_host: bool) -> str:
    if not on_host:
        raise ValueError(
            "a multiaddr must have the form /ip4/10.0.0.5/tcp/4001; other transports work only in peers= and "
            "addresses=, together with host="
        )
    if address["peer"] is None:
        raise ValueError("a libp2p host needs the peer's id to dial this address; add /p2p/ID")
    place, peer_id = split_address(normal(f"{address['host']}/tcp/{address['port']}{address['peer']}"))
    return f"{address['host']}/{address['protocol']}/{place.split('/')[4]}{address['layers']}/p2p/{peer_id}"


def is_address(said: object, *, on_host: bool = False) -> bool:
    """Return whether a value received from another node is a valid multiaddr."""
    try:
        return isinstance(said, str) and said.startswith("/") and bool(normal(said, on_host=on_host))
    except ValueError:
        return False


def _kind_of(host: str) -> str:
    try:
        return f"ip{ip_address(host).version}"
    except ValueError:
        return "dns"


def split_address(address: str) -> tuple[str, str | None]:
    """Split a multiaddr into its location and its peer id, which is None if the address has none.

    For example, ``/ip4/10.0.0.1/tcp/4001/p2p/12D3...`` becomes (``/ip4/10.0.0.1/tcp/4001``, ``12D3...``).
    """
    place, found, peer_id = address.rpartition("/p2p/")
    if not found or "/" in peer_id:  # a peer id in the middle of an address belongs to a relay
        return address, None
    return place, peer_id


def plain(address: str) -> str:
    """Format a multiaddr as ``HOST:PORT``, for example ``10.0.0.6:4001``."""
    parts = address.split("/")
    if len(parts) < 5 or parts[3] != "tcp":
        return address
    return f"[{parts[2]}]:{parts[4]}" if parts[1] == "ip6" else f"{parts[2]}:{parts[4]}"


def is_name(address: str) -> bool:
    """Return whether the address has a host name, which must be resolved, instead of an IP address."""
    return address.startswith("/dns")


def is_loopback(address: str) -> bool:
    """Return whether the address is a loopback address, which only processes on this host can reach."""
    host = _host(address)
    return host == "localhost" if is_name(address) else host is not None and ip_address(host).is_loopback


def meant_address(text: str, *, on_host: bool = False) -> str:
    """Convert user input to a multiaddr. Raises ``ValueError`` with a message that quotes the input."""
    try:
        return normal(text, on_host=on_host)
    except ValueError as error:
        raise ValueError(f"{text!r} is not an address like 10.0.0.5:4001 or /ip4/10.0.0.5/tcp/4001: {error}") from None


def meant_peer(text: str, *, on_host: bool = False) -> str:
    """Convert user input to the multiaddr of a peer.

    Raises ``ValueError`` if the input is invalid, or has a wildcard host (such as ``0.0.0.0``) or port 0.
    """
    address = meant_address(text, on_host=on_host)
    if is_wildcard(address) or address.split("/")[4] == "0":
        raise ValueError(
            f"{plain(address)!r} can only be used for listening, not for connecting; use the peer's real address and "
            "port"
        )
    return address


def is_wildcard(address: str) -> bool:
    """Return whether the address is a wildcard such as ``0.0.0.0``, to which others cannot connect."""
    host = None if is_name(address) else _host(address)
    return host is not None and ip_address(host).is_unspecified


def place_at(host: str, port: int | str) -> str:
    """Build the multiaddr of an IP address and a port. An IPv4-mapped IPv6 address is converted back to IPv4."""
    ip = ip_address(host)
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return f"/ip{ip.version}/{ip}/tcp/{port}"


def end_point(address: str) -> tuple[str, int]:
    """Return the IP address and port of a multiaddr: ``/ip4/10.0.0.6/tcp/4001`` gives (``10.0.0.6``, 4001).

    Raises ``ValueError`` if the address has a host name or is not a TCP address.
    """
    match split_address(address)[0].split("/"):
        case ["", "ip4" | "ip6", host, "tcp", port]:
            return host, int(port)
    raise ValueError(f"expected a TCP address with an IP address, like /ip4/10.0.0.5/tcp/4001, got {address}")


def _host(address: str) -> str | None:
    """Return the host of a multiaddr, or None if the address has a form that tauraft does not parse."""
    parts = address.split("/")
    return parts[2] if len(parts) >= 5 and parts[1] in _KINDS else None


def reachable(listening: Sequence[str], interfaces: Callable[[], Iterable[str]]) -> tuple[str, ...]:
    """Return the addresses at which other nodes can reach a node that listens on ``listening``.

    A wildcard is expanded to the addresses of the host's ``interfaces``. Loopback addresses would lead other hosts to
    themselves, so they are omitted unless there are no other addresses.
    """
    found: dict[str, None] = {}
    for place in listening:
        if not is_wildcard(place):
            found[place] = None
            continue
        _, kind, _, rest = place.split("/", 3)
        for ip in interfaces():
            version = ip_address(ip).version
            # "::" accepts IPv4 connections, too.
            if kind == "ip6" or version == 4:
                found[f"/ip{version}/{ip_address(ip)}/{rest}"] = None
    return tuple(place for place in found if not is_loopback(place)) or tuple(found)


def as_seen(told: Sequence[str], remote_ip: str | None) -> tuple[str, ...]:
    """Correct the addresses that a peer advertised (``told``), given that its connection came from ``remote_ip``.

    The result begins with ``remote_ip`` combined with the advertised ports. Those addresses come first because NAT,
    containers or multiple networks may make the advertised ones unreachable from here. Loopback addresses are dropped
    unless the peer is on this host.
    """
    if remote_ip is None:
        return tuple(told)
    seen = place_at(remote_ip, 0)
    if is_loopback(seen):
        return tuple(told)
    useful = [address for address in told if not is_loopback(address) and not is_wildcard(address)]
    direct = [split_address(address)[0] for address in told if _host(address) and "/p2p-circuit" not in address]
    there = ["/".join([*seen.split("/")[:3], *place.split("/")[3:]]) for place in direct]
    first = [address for address in useful if split_address(address)[0] in there]
    return tuple(dict.fromkeys([*(first or there), *useful]))


# Converts libp2p peer ids to base 58, the only form that tauraft stores and compares.
#
# The peer id specification also allows a CID, which other libp2p programs print as ``bafz...`` or ``k51...``.

_DIGITS: Final = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_CID_PREFIX: Final = bytes.fromhex("0172")  # version 1, and the codec libp2p-key


def base58(multihash: bytes) -> str:
    """Return the peer id whose binary form is ``multihash``."""
    number, digits = int.from_bytes(multihash), ""
    while number:
        number, digit = divmod(number, 58)
        digits = _DIGITS[digit] + digits
    return "1" * (len(multihash) - len(multihash.lstrip(b"\0"))) + digits  # each "1" encodes a leading zero byte


def meant_peer_id(text: str) -> str:
    """Convert a peer id that is written as a CID in base 32 or base 36. Return any other text unchanged."""
    base, digits = text[:1].lower(), text[1:]
    try:
        if base == "b":
            cid = base64.b32decode(digits + "=" * (-len(digits) % 8), casefold=True)
        elif base == "k":
            number = int(digits, 36)
            cid = number.to_bytes((number.bit_length() + 7) // 8)
        else:
            return text
    except ValueError, OverflowError:
        return text
    multihash = cid.removeprefix(_CID_PREFIX)  # a multihash is a code, a length, and that many bytes
    is_peer_id = cid.startswith(_CID_PREFIX) and len(multihash) > 2 and multihash[1] == len(multihash) - 2
    return base58(multihash) if is_peer_id else text
