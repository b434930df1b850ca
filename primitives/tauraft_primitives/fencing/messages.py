"""The command that makes a transaction conditional on a fencing token."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tauraft.fsm import Command
from tauraft.fsm.checks import Checked, Id

FENCING: Final = "tauraft.fencing"


@dataclass(frozen=True, slots=True)
class CheckHold(Checked, Command[None], fsm=FENCING):
    """Abort the enclosing transaction with ``NotHolder`` unless this fencing token is still valid."""

    token: Id
