"""A plugin with handlers that end their process. Run as a program, it starts a node and submits the fatal command."""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tauraft import Cluster
from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies, session_ended
from tests.released.old_members import imitate_old_members

NAME = "acme.halls"
NAMESPACE = "/raft/halls"


@dataclass(frozen=True, slots=True)
class Build(Command[None], fsm=NAME):
    hall: str


@dataclass(frozen=True, slots=True)
class Built(Query[tuple[str, ...]], fsm=NAME):
    pass


def exhaust_memory() -> None:
    if __name__ == "__main__":
        os.kill(os.getpid(), signal.SIGKILL)  # as the OOM killer does
    raise MemoryError


class Halls(FSM, name=NAME):
    builders: Table[str, int]

    @applies(Build)
    def build(self, command: Build, context: Context) -> None:
        self.builders[command.hall] = context.session or 0
        if command.hall == "huge":
            exhaust_memory()

    @session_ended
    def ended(self, session: int, context: Context) -> None:
        if self.builders.get("haunted") == session:
            exhaust_memory()

    @answers(Built)
    def built(self, query: Built) -> tuple[str, ...]:
        return tuple(self.builders)


def node(directory: Path | str, level: int = 7) -> Cluster:
    """Return a sole member. Below level 8, it needs ``old_levels``, and logs a command before the handler runs."""
    options: dict[str, Any] = {"preset": "local", "force_bootstrap": True, "max_level": level}
    return Cluster(NAMESPACE, data_dir=directory, plugins=[Halls], **options)


if __name__ == "__main__":
    imitate_old_members(pytest.MonkeyPatch())
    with node(sys.argv[1], *map(int, sys.argv[2:])) as cluster:
        cluster.submit(Build("small"))
        cluster.submit(Build("huge"))
