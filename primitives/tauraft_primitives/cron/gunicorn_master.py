"""Warns if gunicorn's master runs cron jobs. It keeps them, because no other process may have started the cluster."""

from __future__ import annotations

import logging
import traceback
from typing import Final

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread


def warn_in_gunicorn_master() -> None:
    """Log a warning if the caller runs in gunicorn's master. Its children never return from a ``spawn_*`` method."""
    frames = (frame for frame, _ in traceback.walk_stack(None))
    methods = [frame.f_code.co_name for frame in frames if frame.f_globals.get("__name__") == "gunicorn.arbiter"]
    if methods and not any(method.startswith("spawn_") for method in methods):
        logger.warning(
            "gunicorn's master runs cron jobs too, because it has started the cluster. Start the cluster only in the "
            "workers, in post_worker_init. Otherwise new workers share the connections that the master's jobs open, "
            "and a job's failed subprocess can report success"
        )
