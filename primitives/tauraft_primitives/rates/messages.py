"""The commands, queries and results of rate limits, which are token buckets.

``rate`` is in tokens per second, and ``burst`` is the bucket's capacity. A bucket that would take longer than
``MAX_DURATION_S`` to fill is rejected.
"""

from __future__ import annotations

import dataclasses
from typing import Final

from tauraft.errors import InvalidArgument
from tauraft.fsm import Command, Query
from tauraft.fsm.checks import Checked, Name, check_count, check_rate
from tauraft.limits import MAX_DURATION_S
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

RATES: Final = "tauraft.rates"
MIN_RATE: Final = 1e-6
MAX_RATE: Final = 1e6
MAX_BURST: Final = 1_000_000


def check_bucket(rate: float, burst: int) -> None:
    """Raise ``TypeError`` or ``InvalidArgument`` unless ``rate`` and ``burst`` describe a valid token bucket."""
    check_rate(rate, "rate", MIN_RATE, MAX_RATE)
    check_count(burst, "burst", MAX_BURST)
    if burst / rate > MAX_DURATION_S:
        raise InvalidArgument(
            f"refilling burst={burst} tokens at rate={rate:g} would take {burst / rate:g} s, but the limit is "
            f"{MAX_DURATION_S:g} s; raise rate or lower burst; nothing was sent",
            option="burst",
        )


@dataclasses.dataclass(frozen=True, slots=True)
class RateInfo:
    """The state of a rate limit.

    ``available`` is the number of tokens that can be consumed now, and the bucket will be full in ``full_in`` seconds.
    """

    name: str
    rate: float
    burst: int
    available: int
    full_in: float
    waiters: int


@dataclass(frozen=True, slots=True)
class TakeTokens(Checked, Command[None], fsm=RATES, touches="name"):
    """Wait for ``n`` tokens and consume them, first come, first served.

    Raises ``Mismatch`` if the limit is in use with a different rate or burst. ``patience`` is the caller's timeout in
    seconds, or None to wait forever. With 0, the command raises ``WouldWait`` instead of waiting.
    """

    name: Name
    rate: float
    burst: int
    n: int = 1
    who: Owner = NOBODY
    patience: float | None = None

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        check_bucket(self.rate, self.burst)
        check_count(self.n, "n", self.burst)


@dataclass(frozen=True, slots=True)
class TryTokens(Checked, Command[bool], fsm=RATES, touches="name"):
    """Consume ``n`` tokens if they are available and nobody is waiting, and return whether they were consumed.

    This command never blocks, so it can be part of a transaction.
    """

    name: Name
    rate: float
    burst: int
    n: int = 1

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        check_bucket(self.rate, self.burst)
        check_count(self.n, "n", self.burst)


@dataclass(frozen=True, slots=True)
class Retune(Checked, Command[None], fsm=RATES, touches="name"):
    """Change a limit's rate and burst for all users.

    Each request for tokens carries the rate and burst that its sender expects, and a mismatch is normally refused.
    After a retune, the limit's original values are still accepted, but the new values apply.
    """

    name: Name
    rate: float
    burst: int
    old_rate: float
    old_burst: int

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        check_bucket(self.rate, self.burst)
        check_bucket(self.old_rate, self.old_burst)


@dataclass(frozen=True, slots=True)
class TokensDue(Command[None], fsm=RATES, by_timer=True):
    """Serve a rate limit's first waiter if enough tokens have accumulated. Sent by a timer."""

    name: str


@dataclass(frozen=True, slots=True)
class AskRate(Query[RateInfo | None], fsm=RATES, touches="name"):
    name: str
