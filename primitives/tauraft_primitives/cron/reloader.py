"""Detects the parent process of Django's auto-reloader, which must not run cron jobs."""

from __future__ import annotations

import os
import sys


def only_reloads() -> bool:
    """Return whether this is the parent process of Django's ``runserver``.

    That process keeps the code that it first loaded. It only restarts the serving child process after each change.
    """
    if "django" not in sys.modules or sys.argv[1:2] != ["runserver"] or "--noreload" in sys.argv:
        return False
    return os.environ.get("RUN_MAIN") != "true"
