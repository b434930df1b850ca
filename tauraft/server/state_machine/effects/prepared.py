"""The result of running an entry on the leader, before it is proposed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Prepared(NamedTuple):
    """The encoded ``effects`` of an entry, and what only the leader needs to know of it.

    ``log_lines`` has what the handlers passed to ``context.log``. ``deadline_ns`` is the earliest deadline of the shared
    timers that the entry has set and that a plain entry would not fire.
    """

    effects: bytes
    log_lines: Sequence[tuple[str, int, str]]
    deadline_ns: int
