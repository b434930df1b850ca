"""Detects the parent process of an auto-reloader, which restarts its child after an edit but keeps its own old code.

Django's parent takes no runs. The others keep theirs and get a warning, because moving the runs to the child would cut
one off at each save, and would separate the jobs from any state that the parent has set up.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from functools import cache
from typing import Final

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread


def only_reloads() -> bool:
    """Return whether this is the parent process of Django's ``runserver``."""
    if "django" not in sys.modules or sys.argv[1:2] != ["runserver"] or "--noreload" in sys.argv:
        return False
    return os.environ.get("RUN_MAIN") != "true"


def warn_in_reloader() -> None:
    """Log a warning, once, if this is the parent process of Werkzeug's, uvicorn's or Hypercorn's reloader.

    Call this for each run. A process becomes such a parent only after it has imported the application, and the first
    sign of that is the reloader's handler for SIGTERM.
    """
    match getattr(signal.getsignal(signal.SIGTERM), "__module__", None):
        case "uvicorn.supervisors.basereload":
            _warn_once()
        case "werkzeug._reloader" if os.environ.get("WERKZEUG_RUN_MAIN") != "true":
            _warn_once()
        case "hypercorn.run" if "--reload" in sys.argv:  # the handler is the same without a reloader
            _warn_once()


@cache
def _warn_once() -> None:
    logger.warning(
        "cron jobs run in the parent process of the reloader, which does not see your edits. Restart the whole command "
        "after you edit a job, or start the cluster only in the process that serves requests"
    )
