"""Detects the parent process of Django's auto-reloader, which must not run cron jobs."""

from __future__ import annotations

import os
import sys


def only_reloads() -> bool:
    """Return whether this is the parent process of Django's ``runserver``.

    The parent never reloads its own code. Its only job is to restart the serving child process when a file changes.
    """
    if "django" not in sys.modules or sys.argv[1:2] != ["runserver"] or "--noreload" in sys.argv:
        return False
    return os.environ.get("RUN_MAIN") != "true"
