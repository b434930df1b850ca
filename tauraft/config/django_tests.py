"""Keeps Django's tests out of the cluster that the project's options name, as Django keeps them out of its database.

While the tests run, a node gets an empty cluster in memory, and a client is refused. The decision is made at the start,
because a project creates its cluster objects before the test runner exists. ``TAURAFT_STORAGE=segment`` turns it off.
"""

from __future__ import annotations

import os
import sys
from dataclasses import fields, replace
from pathlib import PurePath
from typing import Any, Final

from tauraft.config import ClientOptions, ClusterOptions, NodeOptions
from tauraft.config.sources import warn_of_ignored
from tauraft.errors import InvalidOption
from tauraft.util.user_input import clean

_WAY_OUT: Final = "set TAURAFT_STORAGE=segment if the tests are meant to use real nodes"
# These options lead to stored data or to other nodes. A test that passes one of the first three may rely on it.
_PLACES: Final = ("data_dir", "listen", "peers")
_ALSO_RESET: Final = (
    "discovery", "expect", "join_token", "host", "host_discovery", "libp2p", "snapshot_dir", "backup_url", "disposable",
    "on_close",
)  # fmt: skip


def is_in_django_tests() -> bool:
    """Return whether this process runs Django's tests, and they have not asked for real nodes.

    A ``Cluster`` that starts now runs in memory, and a ``Client`` is refused. An integration that shares one object in a
    process must not hand out one that it has started earlier.
    """
    return _runs_django_tests() and clean(os.environ.get("TAURAFT_STORAGE", "")) in ("", "memory")


def options_to_open[Options: (ClusterOptions, NodeOptions)](options: Options) -> Options:
    """Return ``options``, or in Django's tests those of a lone node in memory."""
    if options.storage == "memory" or not is_in_django_tests():
        return options
    if name := next((name for name in _PLACES if getattr(options, name)), None):
        warn_of_ignored(
            f"{name}=",
            f"Django's tests get an empty cluster in memory; set TAURAFT_STORAGE=memory to confirm that, or {_WAY_OUT}",
        )
    defaults: dict[str, Any] = {one.name: one.default for one in fields(options) if one.name in _PLACES + _ALSO_RESET}
    return replace(options, storage="memory", **defaults)


def check_client(options: ClientOptions) -> None:
    """Raise ``InvalidOption`` if Django's tests would connect to a node, which may be the development cluster's."""
    if is_in_django_tests():
        raise InvalidOption(
            f"a client of {options.namespace} cannot start in Django's tests, because they could change that cluster's "
            f"data; give them a tauraft.Cluster, which they get in memory, or {_WAY_OUT}",
            option="storage",
        )


def _runs_django_tests() -> bool:
    if "django" not in sys.modules:
        return False
    # The first two signs already show in ``AppConfig.ready``, which runs before the test environment is set up.
    if sys.argv[1:2] == ["test"]:
        program = PurePath(sys.argv[0])
        if program.stem in ("manage", "django-admin") or program.parts[-2:] == ("django", "__main__.py"):
            return True
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if "pytest_django" in sys.modules and settings is not None and settings.configured:
        return True
    # The test environment alone is no sign, because a shell sets it up to use the test client on the development data.
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return "django.test.runner" in sys.modules and hasattr(state, "saved_data")
