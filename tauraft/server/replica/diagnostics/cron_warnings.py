"""Throttles the leader's warnings about cron runs, of which a broken database causes one for every run.

Warnings are *similar* if they differ only in names, numbers and the text of the job's error. Rare warnings are all
logged, however many others there are. The history and the metrics count every run.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from tauraft.limits import SECOND_NS

PLUGIN: Final = "tauraft.cron"
BURST: Final = 50  # this many similar warnings are logged at once, so that a small application's log names every job
EARN_NS: Final = 30 * SECOND_NS  # the time in which another warning is earned, up to ``BURST``
MAX_KINDS: Final = 1_000
_NAMES_AND_NUMBERS: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|\d[\d,]*""")


@dataclass(slots=True)
class _Kind:
    full_at_ns: int  # the time at which a whole burst may be logged again
    omitted: int = 0


class CronWarnings:
    """Keeps a token bucket for each kind of similar warnings."""

    def __init__(self) -> None:
        self._kinds: dict[int, _Kind] = {}  # by a hash of the kind, the most recent last

    def admit(self, message: str, now_ns: int) -> str | None:
        """Return the text to log for ``message``, or None if it is only counted."""
        # What has happened comes before the first colon, and the type of the job's error before the second.
        key = hash(tuple(_NAMES_AND_NUMBERS.sub("_", message).partition("\n")[0].split(": ")[:2]))
        kind = self._kinds[key] = self._kinds.pop(key, _Kind(now_ns))
        if len(self._kinds) > MAX_KINDS:
            del self._kinds[next(iter(self._kinds))]
        owed_ns = max(kind.full_at_ns - now_ns, 0) + EARN_NS
        if owed_ns > BURST * EARN_NS:
            kind.omitted += 1
            return None
        kind.full_at_ns, omitted, kind.omitted = now_ns + owed_ns, kind.omitted, 0
        if omitted:
            return f"{message} ({omitted:,} earlier warnings of this kind were not logged)"
        if owed_ns + EARN_NS > BURST * EARN_NS:
            return f"{message} (further warnings of this kind may be omitted; `tauraft cron list` shows all jobs)"
        return message
