"""Explains that no node runs on this host, and which namespaces the host has. ``target`` decides when to say so."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable
from contextlib import suppress
from glob import glob
from typing import Final
from urllib.parse import unquote

from tauraft.errors import DataDirectoryError
from tauraft.storage.data_dir import encode_namespace, is_held, state_directory, why_halted, why_start_was_refused
from tauraft.util.user_input import meant

MAX_LISTED: Final = 10


def why_no_node(namespace: str, directory: str, *last_remedies: str) -> str:
    """Return a message that lists the remedies, given that no process runs the node in ``directory``."""
    problem = f"no process runs a node of {namespace} in {directory}"
    if cause := why_halted(directory, namespace) or why_start_was_refused(directory, namespace):
        return f"{problem}: {cause}"
    is_default = os.path.basename(directory) == encode_namespace(namespace) and os.path.dirname(directory) == _root()
    up = shlex.join(["tauraft", "up", namespace, *(() if is_default else ("--data-dir", directory))])
    remedies = [
        f"To start one, run your program, or `{up}`, in another terminal.",
        "If the node runs elsewhere, pass its --data-dir or --address.",
        "If it runs as another user, run this command as that user.",
        *last_remedies,
    ]
    if found := local_namespaces(directory):
        known = f"This host has {listing(found)}"
        if namespace in found:
            remedies.append(f"{known}.")
        else:  # a mistyped name is then the likeliest cause
            remedies.insert(0, known + (_meant_namespace(namespace, found) or "."))
    return "\n  - ".join([f"{problem}.", *remedies])


def why_not_served(namespace: str, directory: str) -> str:
    """Return a message if the node that runs in ``directory`` has refused or lacks ``namespace``, and otherwise ""."""
    if refusal := why_start_was_refused(directory, namespace):
        return f"the node in {directory} does not run {namespace}: {refusal}"
    found = sorted(map(_namespace_of, _names_in(directory)))
    if not found or os.path.isdir(os.path.join(directory, encode_namespace(namespace))):
        return ""
    suffix = _meant_namespace(namespace, found) or "."
    return f"the node in {directory} has no namespace {namespace}, only {', '.join(found[:MAX_LISTED])}{suffix}"


def local_namespaces(directory: str = "") -> dict[str, bool]:
    """Return the namespaces in ``directory`` and in this user's default data directories, and whether each node runs."""
    root = _root()
    places = [(os.path.join(root, name), name) for name in _names_in(root)]
    places += [(directory, name) for name in _names_in(directory)]
    found: dict[str, bool] = {}
    for data_dir, name in places:
        namespace = _namespace_of(name)
        if os.path.isdir(os.path.join(data_dir, name)):
            found[namespace] = found.get(namespace, False) or is_held(data_dir)
    return found


def only_namespace(directory: str) -> str | None:
    """Return the namespace in the data directory ``directory``, or None if it has none or several."""
    names = _names_in(directory)
    has_shortened_name = bool(glob("raft-*=*", root_dir=directory))
    return _namespace_of(names[0]) if len(names) == 1 and not has_shortened_name else None


def listing(found: dict[str, bool]) -> str:
    """Return the result of ``local_namespaces`` as text, with the running ones first."""
    names = sorted(found, key=lambda name: (not found[name], name))
    text = ", ".join(f"{name} ({'running' if found[name] else 'stopped'})" for name in names[:MAX_LISTED])
    return text + (f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else "")


def _meant_namespace(namespace: str, found: Iterable[str]) -> str:
    """Return a "; did you mean ...?" suffix, or "". The prefix that all namespaces share does not count as similar."""
    suffix = meant(namespace.removeprefix("/raft/"), (name.removeprefix("/raft/") for name in found))
    return suffix.replace("did you mean ", "did you mean /raft/")


def _namespace_of(name: str) -> str:
    """Undo ``encode_namespace``."""
    return "/" + unquote(name.replace("-", "/").replace("_", "%"))


def _root() -> str:
    with suppress(DataDirectoryError):
        return state_directory()
    return ""


def _names_in(directory: str) -> list[str]:
    """Return the entries that ``encode_namespace`` has named. It shortens very long names, and those are left out."""
    with suppress(OSError):
        return [name for name in os.listdir(directory) if re.fullmatch(r"raft-[a-z0-9_-]+", name)]
    return []
