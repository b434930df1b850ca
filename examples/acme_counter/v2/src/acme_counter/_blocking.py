# Generated from handle.py by `tauraft twin`; change that file, not this one.
"""The API that applications use.

Edit ``handle.py``, and then run ``tauraft twin src/acme_counter/handle.py`` to generate its sync version,
``_blocking.py``.
"""

from __future__ import annotations

from collections.abc import Iterable

from acme_counter.messages import COUNTS, Add, Additions, Get
from tauraft.handle import Submitter, Watch, Frame, State, check_name


class AcmeCounter:
    """A named counter that starts at 0.

    ``cluster`` is any Cluster or Client. Creating this object does no I/O.
    """

    def __init__(self, cluster: Submitter, name: str) -> None:
        self.name = check_name(name)
        self._cluster = cluster

    def add(self, amount: int = 1, *, timeout: float | None = None) -> int:
        """Add ``amount`` exactly once, and return the new total.

        Raises ``Refused`` with the code ``too-large``, and changes nothing, if the total would be out of range.
        """
        return self._cluster.submit(Add(self.name, amount), timeout=timeout)

    def get(self, *, timeout: float | None = None) -> int:
        return self._cluster.query(Get(self.name), timeout=timeout)

    def additions(self, *, timeout: float | None = None) -> int:
        """Return how often ``add`` was called. Raises ``InvalidCommand`` while no member has this release."""
        return self._cluster.query(Additions(self.name), timeout=timeout)

    def watch(self) -> Watch[int]:
        """Return a watch that yields the current total when it is entered, and then each new total."""
        return self._cluster.watch(COUNTS, key=self.name, with_state=True).map(_sums)


def _sums(found: Frame[str, int] | State[str, int]) -> Iterable[int]:
    if isinstance(found, State):
        return [total for _, total in found.rows] or [0]
    return [change.new or 0 for change in found.changes]
