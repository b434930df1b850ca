"""Gives a command that works until it is stopped, such as `tauraft cron run`, its node or client."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import click

from tauraft.cli.http_server import pop_http_options, served
from tauraft.cli.output import print_notice
from tauraft.cli.target import Target, data_directory_of
from tauraft.util import system

if TYPE_CHECKING:
    from tauraft.facade._blocking.cluster import Client, Cluster


@contextmanager
def long_running(
    target: Target, label: str, *, interrupt: Callable[[], object] | None = None, **node_options: Any
) -> Iterator[Cluster | Client]:
    """Yield a cluster object for the ``with`` block to prepare and start, and then keep it open until SIGTERM or SIGINT.

    The object is a node with ``node_options``, as in `tauraft up`, or uses the node that runs on this host. It is a
    client if the user has passed ``--address``, or if ``tauraft.toml`` has ``addresses`` and nothing asks for a node.
    ``label`` applies unless the user has configured one. ``node_options`` may include the values of ``http_options``.
    Use this in the main thread.

    ``interrupt`` is called if work is still running after ``shutdown_timeout``. The session lasts until it returns, so it
    can tell the work to stop and wait for its cleanup.
    """
    from tauraft.cli.signals import ended_by_signals
    from tauraft.cli.systemd import supervised

    system.require_posix(f"`{label}`", "run it in WSL or in a container")
    with ended_by_signals():
        from tauraft.facade._blocking.cluster import Cluster

        http = pop_http_options(node_options)
        cluster = _cluster_object(target, label, node_options)
        with served(cluster, **http) as server, closed_at_end(cluster), _interrupted_at_end(cluster, interrupt):
            if server is not None:
                what = "the console and /metrics" if server.is_protected else "only the health checks and /metrics"
                print_notice(f"tauraft: serving {what} at {server.url}")
            yield cluster
            if isinstance(cluster, Cluster):
                with supervised(cluster.check_thread):
                    cluster.wait_until_stopped()
            else:
                with supervised(lambda: None):
                    threading.Event().wait()


@contextmanager
def closed_at_end[C: "Cluster | Client"](cluster: C) -> Iterator[C]:
    """Close ``cluster`` when the block exits. Raise ``Shutdown`` if its final backup fails, which sets the exit code."""
    try:
        yield cluster
    finally:
        cluster.close()
        if (failure := cluster._caller.backup_failure) is not None:
            raise failure


@contextmanager
def _interrupted_at_end(cluster: Cluster | Client, interrupt: Callable[[], object] | None) -> Iterator[None]:
    try:
        yield
    finally:
        if interrupt is not None:
            cluster._background.drain()
            if not cluster._caller.rest(None):
                cluster._caller.shutdown_timeout = 0  # the close that follows must not wait a second time
                interrupt()


def _cluster_object(target: Target, label: str, node_options: dict[str, Any]) -> Cluster | Client:
    from tauraft import config
    from tauraft.config.sources import is_set_outside
    from tauraft.errors import DataDirectoryError
    from tauraft.facade._blocking.cluster import Client, Cluster
    from tauraft.node.reach import refuse_to_hide
    from tauraft.storage.data_dir import is_held

    namespace = target.required_namespace()
    common: dict[str, Any] = target.keys() | ({} if is_set_outside("label") else {"label": label})
    if target.addresses:
        if any(node_options.values()):
            raise click.UsageError("--address makes this process a client, so it cannot have the options of a node")
        return Client(namespace, target.addresses, **common)
    # Options that were not given are read from the environment and tauraft.toml.
    options = {name: value for name, value in {**node_options, "data_dir": target.data_dir}.items() if value}
    directory = data_directory_of(target)
    wants_node = options or any(map(is_set_outside, ("listen", "peers", "discovery", "expect")))
    if is_set_outside("addresses") and not wants_node and not os.path.isdir(directory):
        return Client(namespace, **common)
    if is_held(directory) and not any(node_options.values()):
        try:
            refuse_to_hide(directory, config.node_options({"data_dir": directory, **target.keys()}))
        except DataDirectoryError:  # this process lacks the network options with which it could take the node over
            return Client(namespace, (), data_dir=directory, **common)
    return Cluster(namespace, **options, **common)
