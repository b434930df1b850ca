"""The messages of rate limits. ``rate``: tokens a second; ``burst``: what the bucket holds. A bucket that would take more than
``MAX_DURATION_S`` to fill is refused.
"""

from __future__ import annotations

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
    """Raises ``TypeError``, ``InvalidArgument``."""
    check_rate(rate, "rate", MIN_RATE, MAX_RATE)
    check_count(burst, "burst", MAX_BURST)
    if burst / rate > MAX_DURATION_S:
        raise InvalidArgument(
            f"burst={burst} at rate={rate:g} takes {burst / rate:g} s to fill, at most {MAX_DURATION_S:g} are allowed; "
            "nothing was sent",
            option="burst",
        )


@dataclass(frozen=True, slots=True)
class RateInfo:
    """The state of a rate limit. ``available``: how many tokens can be taken now. ``full_in``: seconds until all are
    available again.
    """

    name: str
    rate: float
    burst: int
    available: int
    full_in: float
    waiters: int


@dataclass(frozen=True, slots=True)
class TakeTokens(Checked, Command[None], fsm=RATES):
    """Waits until ``n`` tokens are there and takes them, first come, first served. Refuses with ``Mismatch``.

    ``patience``: seconds the caller will wait, None for ever; with 0 it is refused (``WouldWait``) instead of waiting.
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
class TryTokens(Checked, Command[bool], fsm=RATES):
    """Takes ``n`` tokens if they are there and nobody waits for some. It never waits, so it can be part of a transaction."""

    name: Name
    rate: float
    burst: int
    n: int = 1

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        check_bucket(self.rate, self.burst)
        check_count(self.n, "n", self.burst)


@dataclass(frozen=True, slots=True)
class Retune(Checked, Command[None], fsm=RATES):
    """Changes rate and burst for everyone. Callers that name the old ones are still served."""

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
    """There may be enough tokens for the first caller that waits."""

    name: str


@dataclass(frozen=True, slots=True)
class AskRate(Query[RateInfo | None], fsm=RATES):
    name: str
