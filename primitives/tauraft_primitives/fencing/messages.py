"""The command that makes a transaction conditional on a fencing token."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tauraft.fsm import Command, Lookup, Query
from tauraft.fsm.checks import Checked, Id

FENCING: Final = "tauraft.fencing"


@dataclass(frozen=True, slots=True)
class HeldNames(Query[tuple[str, ...]], fsm=FENCING, level=4):
    """Return the names of the locks, elections and the like that these tokens hold, as the answer to a ``Lookup``."""

    tokens: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class CheckHold(
    Checked, Command[None], fsm=FENCING, touches=lambda check: [Lookup(HeldNames, (check.token,))], only_reads=True
):
    """Abort the enclosing transaction with ``NotHolder`` unless this fencing token is still valid."""

    token: Id
