"""Tracks the IP addresses of this host for one listener. The query needs a socket, so it can fail for a moment."""

from __future__ import annotations

from tauraft.engine.resolver import interface_ips
from tauraft.host_faults import ShortageLog
from tauraft.logs import get_logger

_log = get_logger("tauraft.transport")


class Interfaces:
    def __init__(self) -> None:
        self._ips: list[str] | None = None
        self._shortages = ShortageLog(_log, "list this host's network interfaces")

    def ips(self) -> list[str]:
        """Return the current addresses, or the previous ones during a shortage. The first call may raise ``OSError``."""
        if self._ips is None:
            self._ips = interface_ips()
        else:
            with self._shortages.tolerated():
                self._ips = interface_ips()
        return self._ips
