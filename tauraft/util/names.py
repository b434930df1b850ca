"""Validates the names that users choose for clusters (namespaces) and for the components that plugins add.

It also resolves the names by which users refer to members.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Mapping
from typing import Final

from tauraft.errors import InvalidNamespace, Refused
from tauraft.util.user_input import clean

MAX_NAMESPACE_BYTES: Final = 255
SYSTEM: Final = "tauraft.system"  # the owner of the tables, timers and commands that belong to no plugin
SHORT_ID_LENGTH: Final = 6  # a peer id is shortened to this many final characters for display


def check_namespace(namespace: object) -> str:
    """Validate a namespace and return it. Raises ``TypeError`` or ``InvalidNamespace``.

    A namespace is ``/raft/`` followed by slash-separated parts, made of letters in any script, digits and ``-_.``.
    """
    if type(namespace) is not str:
        raise TypeError(f"a namespace must be a str like '/raft/name', got {type(namespace).__name__}")
    wrong = ""
    parts = namespace.split("/")
    if not namespace.startswith("/raft/"):
        wrong = "it must start with /raft/"
    elif any(not part for part in parts[1:]):
        wrong = "it has an empty part"
    elif any(part in (".", "..") for part in parts):
        wrong = "a part cannot be . or .."
    elif parts[-1] == "transport":
        wrong = "its last part cannot be 'transport', which is a reserved protocol name"
    elif len(namespace.encode("utf-8", "replace")) > MAX_NAMESPACE_BYTES:
        wrong = f"it is longer than {MAX_NAMESPACE_BYTES} bytes"
    elif not _has_only_letters(namespace):
        wrong = "only letters, digits, '-', '_' and '.' are allowed between the slashes"
    if wrong:
        raise InvalidNamespace(
            f"{namespace!r} is not a valid namespace: {wrong}; use a name like {_alike(namespace)}", option="namespace"
        )
    return namespace


def _alike(wrong: str) -> str:
    """Suggest a valid namespace that resembles an invalid one, for example ``/raft/demo`` for ``demo``."""
    parts = re.sub(r"[^\w.\-/]+", "-", wrong.replace("\\", "/")).split("/")
    parts = [part for part in parts if part.strip("-.")]
    named = "/".join(parts[1:] if parts and parts[0].lower() == "raft" else parts)
    return f"/raft/{named}" if 0 < len(named) <= 60 and not named.endswith("transport") else "/raft/my-app"


def meant_namespace(namespace: object) -> str:
    """Clean up and validate a namespace that a user entered. Raises ``TypeError`` or ``InvalidNamespace``."""
    if isinstance(namespace, str):
        namespace = clean(str.__str__(namespace))
        if not _has_only_letters(namespace):
            namespace = unicodedata.normalize("NFC", namespace)  # macOS stores accents as separate characters
    return check_namespace(namespace)


def _has_only_letters(namespace: str) -> bool:
    return all(character.isalnum() or character in "-_./" for character in namespace)


def is_plugin_name(name: str) -> bool:
    """Return whether ``name`` is a dotted name such as ``acme.dns``, the form that plugins use for what they add.

    Whether an installed plugin provides that name is checked when the node starts.
    """
    return "." in name and all(part.isidentifier() for part in name.split("."))


def is_bundled(name: str) -> bool:
    """Return whether ``name`` is the name of a state machine that comes with tauraft, or of one of its tables."""
    return name.startswith("tauraft.")


def peer_id_named(name: str, aliases: Mapping[str, Collection[str]], shortest: int = SHORT_ID_LENGTH) -> str | None:
    """Return the peer id of the member that a user calls ``name``, or None if there is no such member.

    ``aliases`` maps each member's peer id to its label and host. A member can also be named by its peer id, or by a
    suffix of it that has at least ``shortest`` characters. The suffix may begin with the dots that `tauraft members`
    prints. Raises ``Refused`` if several members match.
    """
    if name in aliases:
        return name
    end = name.removeprefix("...")

    def matches(at_least: int) -> list[str]:
        return sorted(
            peer_id
            for peer_id, others in aliases.items()
            if (name and name in others) or (len(end) >= at_least and peer_id.endswith(end))
        )

    found = matches(SHORT_ID_LENGTH) or matches(shortest)
    if len(found) > 1:
        ids = ", ".join(f"...{peer_id[-SHORT_ID_LENGTH:]}" for peer_id in found)
        raise Refused(
            "no-such-member", f"{name!r:.100} matches {len(found)} members, so nothing was done; pass one of {ids}"
        )
    return found[0] if found else None
