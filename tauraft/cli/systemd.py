"""Reports a node's readiness and liveness to systemd, for ``Type=notify`` and ``WatchdogSec=`` (sd_notify(3)).

This module does nothing unless systemd has set ``NOTIFY_SOCKET``.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tauraft.errors import TauraftError

_log = logging.getLogger("tauraft.cli")


@contextmanager
def supervised(check: Callable[[], object]) -> Iterator[None]:
    """Notify systemd that the node is ready, and send watchdog keepalives until the block exits.

    ``check`` is called before each keepalive and raises ``TauraftError`` if the node is unresponsive. The keepalive is
    then skipped, so that systemd eventually restarts the process.
    """
    has_ended = threading.Event()
    watcher = threading.Thread(target=_feed_watchdog, args=(check, has_ended), name="tauraft-watchdog", daemon=True)
    _tell("READY=1")
    if _watchdog_s():
        watcher.start()
    try:
        yield
    finally:
        has_ended.set()
        _tell("STOPPING=1")


def _watchdog_s() -> float:
    """Return systemd's watchdog timeout for this process in seconds, or 0 if the watchdog is disabled."""
    is_for_us = os.environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    return int(os.environ.get("WATCHDOG_USEC", "0")) / 1e6 if is_for_us else 0.0


def _feed_watchdog(check: Callable[[], object], has_ended: threading.Event) -> None:
    while not has_ended.wait(_watchdog_s() / 3):
        try:
            check()
        except TauraftError as error:
            _log.error("skipped a keepalive to systemd's watchdog, because the node's health check failed: %s", error)
        else:
            _tell("WATCHDOG=1")


def _tell(state: str) -> None:
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):  # a socket in Linux's abstract namespace
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as way:
            way.sendto(state.encode(), address)
    except OSError as error:
        _log.warning("could not send %s to systemd: %s", state, error)
