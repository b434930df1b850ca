"""Opens a data directory that no process is using, for commands such as ``tauraft recover``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from tauraft.config import ClusterOptions
from tauraft.engine.engine import Engine
from tauraft.errors import InvalidOption
from tauraft.node.host import NodeHost
from tauraft.server.state_machine import load_plugins


@contextmanager
def stopped_node(options: ClusterOptions) -> Iterator[NodeHost]:
    """Lock a data directory and yield its node without starting it.

    Raises ``DataDirectoryError`` if another process has the lock.
    """
    if options.snapshot_dir is not None:
        raise InvalidOption(
            "this command does not support snapshot_dir; nothing was done. Run this command and the node without "
            "that option",
            option="snapshot_dir",
        )
    engine = Engine()
    node = NodeHost(options.node(), load_plugins(options.plugins), engine.clock, Random(engine.entropy(16)), engine)
    node.memory_limit_bytes = engine.memory_limit()
    node.registry.keeps_unknown = True  # the command may lack plugins that the application has
    try:
        node.prepare(options.namespace)
        node.must_be_stopped()
        yield node
    finally:
        node.free_directory()
