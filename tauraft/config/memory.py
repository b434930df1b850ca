"""Refuses options that name other hosts beside ``storage="memory"``, whose node reaches nobody and forms a cluster alone.

A test may still switch a program that has such options to memory. It shows that by running under pytest, or by setting
the storage in a source that overrides the other options' source.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from tauraft.config.sources import find_outside, is_set_outside, warn_of_ignored
from tauraft.errors import InvalidOption
from tauraft.util.names import is_plugin_name


def check_memory(sources: Mapping[str, str], values: Mapping[str, Any]) -> None:
    """Raise ``InvalidOption`` if each host would run alone. ``sources`` says where each of the ``values`` was set."""
    discovery = values.get("discovery", ())
    has_network = values.get("host") is not None or values.get("libp2p") or any(map(is_plugin_name, discovery))
    if values.get("storage") != "memory" or has_network or "PYTEST_CURRENT_TEST" in os.environ:
        return
    names_others = {
        "peers": values.get("peers"),
        "discovery": set(discovery) - {"local"},
        "expect": (values.get("expect") or 1) > 1,
        "join_token": values.get("join_token"),
    }
    # A ``Node`` passes its options on as arguments, so ``sources`` does not show all that were set outside.
    is_switched = find_outside("storage") == ("TAURAFT_STORAGE", "memory")
    for name in (name for name, value in names_others.items() if value):
        if is_switched and not sources[name].startswith("TAURAFT_"):
            continue
        if sources["storage"] == "storage" and is_set_outside(name):
            warn_of_ignored(sources[name], 'storage="memory" runs a single node that no other host can reach')
            continue
        raise InvalidOption(
            f'storage="memory" runs a single node that no other host can reach, so it cannot be used with {name}=: each '
            f"host would grant the same locks. Remove one of the two. In a test, set TAURAFT_STORAGE=memory, and keep "
            f"{name} out of the environment",
            option="storage",
        )
