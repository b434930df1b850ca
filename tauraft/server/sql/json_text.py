"""SQL for the JSON that queries read."""

from __future__ import annotations

from typing import Final

MACROS: Final = ""  # statements that run once, when the database is created


def searchable(column: str) -> str:
    """Return the SQL expression that shows the stored row in ``column`` as the ``value`` of ``history``."""
    return f"CAST({column} AS JSON)"
