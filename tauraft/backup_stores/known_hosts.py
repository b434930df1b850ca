"""Finds the keys that OpenSSH's known_hosts files list for a server.

The format is described in sshd(8). paramiko's own reader knows neither patterns nor revoked keys, fails at some valid
lines, and accepts only one key of each type. Host certificates are not supported, because paramiko cannot verify them.
"""

from __future__ import annotations

import hmac
import os
import re
from base64 import b64decode, b64encode
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

SSH_PORT: Final = 22
USER_FILE: Final = "~/.ssh/known_hosts"
SYSTEM_FILE: Final = "/etc/ssh/ssh_known_hosts"


@dataclass(frozen=True, slots=True)
class HostKey:
    kind: str  # such as "ssh-ed25519"
    base64: str

    @property
    def fingerprint(self) -> str:
        """The key's fingerprint, as ``ssh-keygen -l`` prints it."""
        return f"SHA256:{b64encode(sha256(b64decode(self.base64)).digest()).decode().rstrip('=')}"


@dataclass(frozen=True, slots=True)
class KnownKeys:
    """The keys that are listed for one server."""

    listed: frozenset[HostKey]
    revoked: frozenset[HostKey]


def read_known_hosts() -> str:
    """Return the lines of all the files that ssh reads by default. Like ssh, skip a file that cannot be read."""
    texts = []
    for path in USER_FILE, f"{USER_FILE}2", SYSTEM_FILE, f"{SYSTEM_FILE}2":
        with suppress(OSError), open(os.path.expanduser(path), encoding="utf-8-sig", errors="replace") as file:
            texts.append(file.read())
    return "\n".join(texts)


def entry_name(host: str, port: int) -> str:
    """Return the name under which known_hosts lists a server."""
    return host.lower() if port == SSH_PORT else f"[{host.lower()}]:{port}"


def keys_of(host: str, port: int, known_hosts: str) -> KnownKeys:
    """Return a server's keys. If none is listed with its port, those of the bare host name apply, as they do for ssh."""
    exact, bare = (_keys_named(entry_name(host, one), known_hosts) for one in (port, SSH_PORT))
    return KnownKeys(exact.listed or bare.listed, exact.revoked | bare.revoked)


def _keys_named(name: str, known_hosts: str) -> KnownKeys:
    by_marker: dict[str, set[HostKey]] = {"": set(), "@revoked": set()}
    for fields in map(str.split, known_hosts.splitlines()):
        marker = fields.pop(0) if fields and fields[0].startswith(("@", "#")) else ""
        if marker in by_marker and len(fields) >= 3 and _matches(name, fields[0]):
            by_marker[marker].add(HostKey(fields[1], fields[2]))
    return KnownKeys(frozenset(by_marker[""]), frozenset(by_marker["@revoked"]))


def _matches(name: str, hosts: str) -> bool:
    """Return whether the first field of a line covers ``name``. The field is a hashed name or a list of patterns."""
    if hosts.startswith("|1|"):
        try:
            salt, digest = map(b64decode, hosts.split("|")[2:])
        except ValueError:
            return False
        return hmac.digest(salt, name.encode(), "sha1") == digest
    matching = [
        pattern
        for pattern in hosts.lower().split(",")
        if re.fullmatch(re.escape(pattern.removeprefix("!")).replace(r"\*", ".*").replace(r"\?", "."), name)
    ]
    return bool(matching) and not any(pattern.startswith("!") for pattern in matching)
