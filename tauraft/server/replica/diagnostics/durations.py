"""A histogram of durations for metrics, which costs little more than one addition per measurement."""

from __future__ import annotations

from tauraft.limits import SECOND_NS
from tauraft.types import Sample


class Durations:
    """A histogram of durations, with one bucket per power of two nanoseconds.

    ``shortest`` and ``longest`` are the exponents of the first and last bucket to export. For example, 20 is about a
    millisecond and 30 about a second.
    """

    __slots__ = ("_counts", "_longest", "_shortest", "_sum_ns")

    def __init__(self, shortest: int, longest: int) -> None:
        self._shortest, self._longest = shortest, longest
        self._counts = [0] * 65
        self._sum_ns = 0

    def add(self, duration_ns: int) -> None:
        self._counts[duration_ns.bit_length()] += 1
        self._sum_ns += duration_ns

    def samples(self, name: str, labels: tuple[tuple[str, str], ...]) -> list[Sample]:
        count = sum(self._counts)
        found = [
            Sample(
                f"{name}_bucket",
                "histogram",
                float(sum(self._counts[: power + 1])),
                tuple(sorted((*labels, ("le", f"{(1 << power) / SECOND_NS:.6g}")))),
            )
            for power in range(self._shortest, self._longest + 1)
        ]
        return [
            *found,
            Sample(f"{name}_bucket", "histogram", float(count), tuple(sorted((*labels, ("le", "+Inf"))))),
            Sample(f"{name}_sum", "histogram", self._sum_ns / SECOND_NS, labels),
            Sample(f"{name}_count", "histogram", float(count), labels),
        ]
