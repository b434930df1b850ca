"""`tauraft up`: runs a standalone node until it receives SIGTERM or SIGINT.

If the node stops by itself, the process exits with an error, so that a supervisor restarts it.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import sys
from typing import Any

import click

from tauraft.cli import Target, pass_target
from tauraft.cli.http_server import http_options, pop_http_options, served
from tauraft.cli.output import discard_output
from tauraft.cli.plugins import loaded, plugin_option
from tauraft.cli.services import closed_at_end
from tauraft.cli.signals import ended_by_signals
from tauraft.cli.systemd import supervised
from tauraft.limits import MIB
from tauraft.util import system

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # constants from glibc's malloc.h

# The garbage collector's first threshold. With Python's default, garbage collection would take a seventh of a busy
# replica's time. Only this command changes it. Inside an application, a higher threshold would also delay freeing the
# application's own cyclic garbage.
COLLECT_AFTER = 10_000


@click.command()
@click.argument("namespace_argument", metavar="NAMESPACE", required=False)
@click.option("--listen", multiple=True, help="IP:PORT to listen on; 127.0.0.1:0 by default.")
@click.option(
    "--libp2p",
    multiple=True,
    metavar="ADDRESS",
    help="Run a py-libp2p host on this IP:PORT or multiaddr, in place of --listen. Needs the libp2p extra.",
)
@click.option("--peer", "peers", multiple=True, help="HOST:PORT of another node; may be repeated.")
@click.option(
    "--discovery",
    multiple=True,
    metavar="WAY",
    help="How to find other nodes: local, lan, dns:NAME:PORT, rendezvous:HOST:PORT; may be repeated. [local]",
)
@click.option(
    "--expect", type=click.IntRange(1), default=None, help="The minimum number of nodes that form a new cluster."
)
@click.option(
    "--preset", type=click.Choice(["local", "regional", "global"]), default=None, help="The timing preset. [regional]"
)
@click.option("--force-bootstrap", is_flag=True, help="Form a single-node cluster without looking for peers.")
@click.option("--label", help="A name for this member, shown in `members`, `doctor` and the console.")
@click.option("--max-versions", metavar="NAME=VERSION,...", help="Hold plugins at these versions.")
@click.option("--insecure", is_flag=True, help="Allow listening beyond loopback without a key.")
@plugin_option
@http_options
@pass_target
def up(target: Target, /, namespace_argument: str | None, plugins: tuple[str, ...], **options: Any) -> None:
    """Run a node of NAMESPACE.

    SIGTERM or SIGINT shuts it down gracefully. A second signal ends it at once.
    """
    system.require_posix("`tauraft up`", "run it in WSL or in a container, and connect with --address and --key-file")
    http = pop_http_options(options)
    say_what_is_logged(target.as_json)
    give_back_freed_memory()
    # Startup creates little garbage, and collecting at the usual rate would take a tenth of the startup time. The
    # modules and a small state stay below this threshold.
    gc.set_threshold(200_000)
    with ended_by_signals():
        import tauraft
        from tauraft.config.sources import is_set_outside
        from tauraft.engine.memory import return_free_memory

        options |= {"data_dir": target.data_dir, "key_file": target.key_file, "plugins": loaded(plugins)}
        # Options that were not given are read from the environment and tauraft.toml.
        said = {name: value for name, value in options.items() if value not in (None, False, (), [])}
        if not is_set_outside("label"):
            said.setdefault("label", "tauraft up")
        made = tauraft.Cluster(namespace_argument or target.required_namespace(), **said)
        if made.options.libp2p:
            hide_libp2p_log()
        # A node that lacks a plugin, perhaps after a downgrade, keeps running, because the other members may need its
        # vote.
        with served(made, **http) as server, closed_at_end(made.start(waits_for_plugins=True)) as cluster:
            ready = {
                "event": "ready",
                "namespace": cluster.namespace,
                "peer_id": cluster.peer_id,
                "pid": os.getpid(),
                "addresses": list(cluster.addresses),
                "state": cluster.state,
            }
            where = " ".join(cluster.addresses)
            if server is not None:
                ready["http"] = server.address
                where += f", {server.url}"
            try:
                target.show(ready, f"{cluster.namespace} is up: {cluster.state}, {where}; Ctrl-C ends it")
            except OSError:  # the disk is full or nobody reads the output; the node keeps running
                discard_output(sys.stdout)
            # The loaded modules are never freed, so exclude them from garbage collection, whose passes stop all
            # threads.
            gc.freeze()
            gc.set_threshold(COLLECT_AFTER)
            return_free_memory()
            with supervised(cluster.check_thread):
                cluster.wait_until_stopped()


def give_back_freed_memory() -> None:
    """Configure glibc's malloc to return large freed blocks to the operating system.

    By default, glibc raises its thresholds once the first large block is freed. It then retains 15 to 20 MB in each
    node that has read its log.
    """
    libc = system.c_library()
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_TRIM_THRESHOLD, MIB)
        libc.mallopt(_M_MMAP_THRESHOLD, MIB)
        libc.mallopt(_M_ARENA_MAX, 1)  # the GIL serializes threads anyway, and one arena lets them reuse memory


def say_what_is_logged(as_json: bool) -> None:
    """Print the library's warnings and errors, and the progress of long work, to stderr."""
    logging.getLogger("tauraft.progress").setLevel(logging.INFO)
    handler = logging.StreamHandler()
    handler.addFilter(lambda record: record.levelno >= logging.WARNING or record.name == "tauraft.progress")
    handler.setFormatter(
        _JsonLines() if as_json else logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    )
    logging.getLogger("tauraft").addHandler(handler)


def hide_libp2p_log() -> None:
    """Keep py-libp2p from printing an error for each peer that fails a handshake. Its ``LIBP2P_DEBUG`` still works."""
    # py-libp2p also calls ``logging.debug``, which would give the root logger a handler that repeats tauraft's
    # warnings.
    for name in ("libp2p", ""):
        logging.getLogger(name).addHandler(logging.NullHandler())


class _JsonLines(logging.Formatter):
    """Formats each log record as one line, ``{"log": {...}}``, because with ``--json`` all of stderr must be JSON."""

    def format(self, record: logging.LogRecord) -> str:
        said = {
            "time": self.formatTime(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            said["traceback"] = self.formatException(record.exc_info)
        return json.dumps({"log": said})
