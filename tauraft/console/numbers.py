"""Keeps the last hour of selected metrics in memory, one sample every ten seconds, for the console's plots."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final, TypeAlias

from tauraft.types import Sample

EVERY_S: Final = 10.0
KEPT: Final = 360
MOST_SERIES: Final = 500  # per metric, so that one plugin's labels cannot crowd out another plugin's plots

_Labels: TypeAlias = tuple[tuple[str, str], ...]


class Numbers:
    """Stores the recent values of the metrics that plugins list in the hook ``tauraft_plotted_metrics``.

    A console page gets this object as ``view.numbers``.
    """

    def __init__(self) -> None:
        self._metrics: dict[str, dict[_Labels, deque[tuple[float, float]]]] = {"tauraft_revision": {}}

    def keep(self, names: Iterable[str]) -> None:
        """Start recording the samples of these metrics."""
        for name in names:
            self._metrics.setdefault(name, {})

    def take(self, samples: Iterable[Sample], time: float) -> None:
        """Record the samples of the metrics that the console plots. ``time`` is in seconds since 1970."""
        for sample in samples:
            metric = self._metrics.get(sample.name)
            if metric is not None and (sample.labels in metric or len(metric) < MOST_SERIES):
                metric.setdefault(sample.labels, deque(maxlen=KEPT)).append((time, sample.value))
        for metric in self._metrics.values():
            for labels in [labels for labels, series in metric.items() if series[-1][0] < time - KEPT * EVERY_S]:
                del metric[labels]

    def until(self, moment: datetime) -> Numbers:
        """Return a copy without the samples that were taken after ``moment``."""
        earlier, end = Numbers(), moment.timestamp()
        for name, metric in self._metrics.items():
            earlier._metrics[name] = {
                labels: deque(point for point in series if point[0] <= end) for labels, series in metric.items()
            }
        return earlier

    def of(self, name: str, by: str = "", **labels: str) -> Mapping[str, list[tuple[datetime, float]]]:
        """Return the recent values of the metric ``name``, as curves to draw in a ``Plot``.

        There is one curve for each time series whose metric labels match ``labels``. ``by`` selects the metric label
        that names the curves: with ``by="queue"``, each curve has the name of its queue.
        """
        found = {}
        for pairs, points in self._metrics.get(name, {}).items():
            present = dict(pairs)
            if labels.items() <= present.items():
                found[present.get(by, name)] = [(datetime.fromtimestamp(time, UTC), value) for time, value in points]
        return found

    def rate(self, name: str, label: str) -> Mapping[str, list[tuple[datetime, float]]]:
        """Return the increase per second of the counter ``name``, as a single curve to draw in a ``Plot``.

        ``label`` is the name under which the plot shows the curve.
        """
        for points in self.of(name).values():
            return {
                label: [
                    (after, max(0.0, (high - low) / (after - before).total_seconds()))
                    for (before, low), (after, high) in pairwise(points)
                ]
            }
        return {}
