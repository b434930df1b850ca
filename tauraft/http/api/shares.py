"""Divides a server's capacity for requests among the names of API tokens, so that one name cannot use it all.

A name gets more of a resource only while it has less than three times what is still free. One busy name therefore stops
at three quarters, and a second one at three quarters of the rest. Nothing is reserved in advance. The replicated limits
are divided in ``server.state_machine.sessions.request_ledger`` and ``server.state_machine.sessions.delegation_runner``
(SAFETY 73).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final

from tauraft.errors import Overloaded
from tauraft.limits import NAME_SHARE_FACTOR

_ADVICE: Final = "Use another member, or raise --http-connections"


class SharedLimit:
    """Limits the total amount of something that requests in progress use, and rejects further ones without waiting.

    ``what`` is the plural noun that follows the amount in the error message, and ``advice`` is the message's last
    sentence.
    """

    def __init__(self, most: int, what: str, advice: str = _ADVICE) -> None:
        self._most, self._what, self._advice = most, what, advice
        self._total = 0
        self._by_name: Counter[Hashable] = Counter()

    @contextmanager
    def taken_by(self, name: Hashable, amount: int = 1) -> Iterator[None]:
        """Count ``amount`` towards the limit during the block. Raise ``Overloaded`` if ``name`` may not have it."""
        free, own = self._most - self._total, self._by_name[name]
        if amount > free:
            raise self._overloaded(f"this server has reached its limit of {self._most} {self._what}")
        if amount and own + amount - 1 >= NAME_SHARE_FACTOR * (free - amount + 1):
            raise self._overloaded(
                f"tokens of this name have used up their share of this server's {self._most} {self._what}"
            )
        self._total += amount
        self._add(name, amount)
        try:
            yield
        finally:
            self._total -= amount
            self._add(name, -amount)

    @contextmanager
    def charged_elsewhere(self, name: Hashable) -> Iterator[None]:
        """Take one unit off the share of ``name`` during the block, but leave it in the total.

        A request that waits counts towards its name's share of the waits instead. Otherwise a name's own waits could
        keep out the keepalives and releases that they depend on.
        """
        self._add(name, -1)
        try:
            yield
        finally:
            self._add(name, 1)

    def _add(self, name: Hashable, amount: int) -> None:
        self._by_name[name] += amount
        if not self._by_name[name]:
            del self._by_name[name]

    def _overloaded(self, why: str) -> Overloaded:
        return Overloaded(f"{why}; the request was not run. {self._advice}", retry_after=1.0)
