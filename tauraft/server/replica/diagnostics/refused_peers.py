"""Remembers the peers that were recently refused because their key did not match, to show them in the status.

Anyone who can reach the port can get refused under any number of peer ids. To limit memory use, at most ``MOST`` peers
are remembered, each for ``KEPT_S``. When the list is full, peers that are not cluster members are forgotten first. The
list appears only in the status and in startup errors.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

MOST: Final = 8
KEPT_S: Final = 600


class Refusals:
    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns
        self._noted: dict[str, tuple[int, str]] = {}  # by peer id, oldest first

    def note(self, peer_id: str, text: str, is_member: Callable[[str], bool]) -> None:
        self._noted.pop(peer_id, None)
        self._noted[peer_id] = self._clock_ns(), text
        while len(self._noted) > MOST:
            others = (one for one in self._noted if not is_member(one))
            del self._noted[next(others, peer_id)]

    def texts(self, *, with_age: bool = False) -> list[str]:
        """Return the messages of the recent refusals.

        With ``with_age``, a message older than a minute states its age, because its cause may have been fixed since.
        """
        now_ns = self._clock_ns()
        self._noted = {peer_id: noted for peer_id, noted in self._noted.items() if noted[0] >= now_ns - KEPT_S * 10**9}
        minutes = [(now_ns - at_ns) // 60_000_000_000 if with_age else 0 for at_ns, _ in self._noted.values()]
        return [
            f"{text} (last seen {ago} min ago)" if ago else text
            for ago, (_, text) in zip(minutes, self._noted.values(), strict=True)
        ]
