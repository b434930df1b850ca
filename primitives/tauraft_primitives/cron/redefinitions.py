"""Recognizes a job's function that has been defined again, as when a notebook's cell runs a second time.

Within one cluster object, the new function replaces the earlier one. If the cell has also created a new cluster object,
the earlier object hands the job over to it, but stays open, because code may still use it. If the two objects do not share
a node, they may belong to different clusters, so each keeps its job, and an edit gets a warning.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from types import CodeType
from typing import Any, Final, Generic, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread


@dataclass(frozen=True, slots=True)
class Definition:
    """Where a job's function comes from. ``code`` is None if it is no Python function or method."""

    module: object
    code: CodeType | None
    names: object  # the function's globals
    import_spec: object  # the ``__spec__`` of its module, which ``importlib.reload`` replaces

    @classmethod
    def of(cls, function: Callable[..., Any]) -> Definition:
        try:
            inner = inspect.unwrap(function)
            code = getattr(inner, "__code__", None)
        except Exception:  # a proxy may answer every attribute, or raise anything
            code = None
        if not isinstance(code, CodeType):
            return cls(None, None, None, None)
        module = getattr(function, "__module__", None)
        loaded = sys.modules.get(module) if isinstance(module, str) else None
        return cls(module, code, getattr(inner, "__globals__", None), getattr(loaded, "__spec__", None))

    def replaces(self, earlier: Definition) -> bool:
        """Return whether this comes from compiling the ``earlier`` definition again.

        The functions that a loop or a factory creates share their code object. Giving several of them one job name is a
        mistake, and so is giving it to two different lambdas.
        """
        if earlier.code is None or self.code is None or earlier.code is self.code:
            return False
        if self.code.co_name == "<lambda>":
            return earlier.code == self.code
        return (earlier.module, earlier.code.co_qualname) == (self.module, self.code.co_qualname)

    def outdates(self, other: Definition, *, shares_node: bool) -> bool:
        """Return whether this is a newer version of ``other``, which belongs to another cluster object.

        Unless the two objects share a node, they may belong to different clusters, so only an edit counts.
        """
        old, new = other.code, self.code
        if (
            old is None
            or new is None
            or old is new
            or (other.module, old.co_qualname) != (self.module, new.co_qualname)
        ):
            return False
        is_same_file = (
            old.co_filename == new.co_filename and other.names is self.names and other.import_spec is self.import_spec
        )
        if is_same_file and (old.co_firstlineno != new.co_firstlineno or new.co_name == "<lambda>"):
            return False  # the file has a function for each object
        return shares_node or (old.co_code, old.co_consts, old.co_names) != (new.co_code, new.co_consts, new.co_names)


class OpenJobs(Generic[T]):
    """The definitions of the jobs that ``runner`` runs, as the other cluster objects of this process see them."""

    def __init__(self, definitions: Mapping[str, Definition], runner: T) -> None:
        self._definitions, self._runner = definitions, runner
        self._namespace, self._node, self._runs_node = "", "", False

    def add(self, jobs: Iterable[str], namespace: str, place: tuple[str, bool]) -> list[tuple[str, T]]:
        """Record that the object runs ``jobs``. Return each job that another runner must hand over, with that runner."""
        self._namespace, (self._node, self._runs_node) = namespace, place
        _open[id(self)] = self
        others = [
            one for ref in _open.valuerefs() if (one := ref()) and one is not self and one._namespace == namespace
        ]
        outdated: list[tuple[str, T]] = []
        for job in jobs:
            earlier = [other for other in others if self._outdates(other, job)]
            outdated += [(job, other._runner) for other in earlier if self._shares_node(other)]
            if not all(map(self._shares_node, earlier)):
                logger.warning(
                    "job %r was defined again on another node, and an earlier cluster object of this process still runs "
                    "the earlier function on its own node. To stop that, close the earlier object, or restart the kernel "
                    "or the process. In a notebook, start a cluster in memory in a cell of its own", job
                )  # fmt: skip
        return outdated

    def close(self) -> None:
        _open.pop(id(self), None)

    def _outdates(self, other: OpenJobs[T], job: str) -> bool:
        old, new = other._definitions.get(job), self._definitions.get(job)
        return old is not None and new is not None and new.outdates(old, shares_node=self._shares_node(other))

    def _shares_node(self, other: OpenJobs[T]) -> bool:
        # All nodes in memory have the same id, but each belongs to one cluster object.
        return bool(self._node) and self._node == other._node and not (self._runs_node and other._runs_node)


# The keys are ``id``s, because threads can copy such a dictionary safely.
_open: Final[WeakValueDictionary[int, OpenJobs[Any]]] = WeakValueDictionary()
