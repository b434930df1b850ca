"""Logs the exceptions that a plugin's handlers raise.

The client gets only the exception's class name, because only the name is certain to be the same on every replica. The
message and traceback go to this replica's log.

A replica replays the Raft log at every start, so old commands fail again. To keep them from flooding the output, a
running replica logs only the first exception of each type from each line of code.
"""

from __future__ import annotations

import traceback

from tauraft.logs import get_logger

_log = get_logger("tauraft.plugins")


class PluginErrors:
    """Logs the exceptions of one replica's plugins."""

    def __init__(self) -> None:
        self._told: set[tuple[type, str, int | None]] = set()

    def tell(
        self,
        error: BaseException,
        text: str = "a plugin's code raised an exception; its changes are rolled back on every member",
    ) -> None:
        frames = traceback.extract_tb(error.__traceback__, limit=-1)
        place = (type(error), frames[0].filename, frames[0].lineno) if frames else (type(error), "", None)
        if place in self._told:
            return
        self._told.add(place)
        try:
            _log.error(text, exc_info=error)
        except BaseException:  # formatting the exception also runs the plugin's code
            _log.error("%s: %s", text, type(error).__name__)
