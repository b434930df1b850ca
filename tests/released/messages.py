"""Prints the messages of tauraft and its bundled plugins, each on one line with its fields.

``tools.release`` runs this file with the code of a release, and saves the output as ``messages.txt``.
"""

from __future__ import annotations

from dataclasses import fields

from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.registry import Registry, load_plugins


def full_registry() -> Registry:
    return Machine(load_plugins(autoload=True)).registry


def fields_by_message(registry: Registry) -> dict[tuple[str, str], list[str]]:
    # Up to 0.3.0, the registry has a tuple that begins with the class.
    return {
        (fsm, tag): [field.name for field in fields(kind[0] if isinstance(kind, tuple) else kind)]
        for (fsm, tag), kind in sorted(registry._messages.items())
        if fsm.startswith("tauraft.")
    }


if __name__ == "__main__":
    for message, names in fields_by_message(full_registry()).items():
        print(*message, *names)
