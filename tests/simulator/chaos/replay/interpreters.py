"""Checks that two Python interpreters with different hash seeds get the same results from the logs of chaos runs.

    python -m tests.simulator.chaos.replay.interpreters OTHER_PYTHON [--seed SEED] [--count N]

The interpreters take turns to play the seeds, because a command that one of them admits must be valid on the other too.
Each of them then replays all the logs, and this process compares every answer, session event, change and checksum. From
cluster level 4 on, the message of an error may differ. Its code, outcome and attributes may not.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import click
import msgpack

from tauraft.protocol import AnswerKind
from tauraft.server.state_machine import Machine
from tests.simulator.chaos.plans import AWKWARD
from tests.simulator.chaos.replay import steps
from tests.simulator.chaos.replay.awkward_client import LEVEL
from tests.simulator.chaos.replay.logs import Log, recording
from tests.simulator.chaos.replay.steps import Differs, Step
from tests.simulator.chaos.runs import play

ROOT: Final = Path(__file__).parents[4]


class Interpreter(NamedTuple):
    python: str
    hash_seed: int


class Replayed(NamedTuple):
    """What one interpreter made of a log: the cluster level and the result of each entry, and the final checksums."""

    levels: list[int]
    steps: list[Step]
    checksums: Any


def record(seeds: Sequence[int]) -> list[Log]:
    """Play the seeds with the awkward client, and return their logs.

    The logs have commands instead of effects, as in a cluster without third-party plugins, so a replay runs the handlers.
    """
    found = []
    for seed in seeds:
        with recording() as logs, patch.object(Machine, "may_log_effects", False):
            play(seed, hazards=[AWKWARD])
        for log in logs:
            log.name += f" in seed {seed}"
        found += logs
    return found


def replay(logs: Sequence[Log]) -> list[Replayed]:
    return [log.replaying(_replay) for log in logs]


def _replay(log: Log) -> Replayed:
    machine, levels, results = log.new_machine(), [], []
    for entry in log.entries:
        results.append(steps.apply(machine, entry))
        levels.append(machine.state.level)
        log.check_revision(machine)
    return Replayed(levels, results, machine.digests())


def compare(logs: Sequence[Log], one: Interpreter, other: Interpreter) -> Counter[str]:
    """Replay ``logs`` with both interpreters, and count what was compared. Raises ``Differs``."""
    compared: Counter[str] = Counter()
    for log, ours, theirs in zip(logs, *_call_in([(one, replay, logs), (other, replay, logs)]), strict=True):
        who = f"the replay of {log.name} by {other.python} with hash seed {other.hash_seed}"
        for entry, level, expected, found in zip(log.entries, ours.levels, ours.steps, theirs.steps, strict=True):
            if level >= LEVEL:
                compared["errors with another text"] += sum(map(tuple.__ne__, expected.answers, found.answers))
                expected, found = _without_messages(expected), _without_messages(found)
            steps.must_agree(expected, found, who, log.release.registry(), entry)
            compared.update(entries=1, answers=len(found.answers), checkpoints=int(isinstance(found.checksums, dict)))
        if ours.checksums != theirs.checksums:
            raise Differs(f"{who} ends with the checksums {theirs.checksums}, expected {ours.checksums}")
    return compared


def _without_messages(step: Step) -> Step:
    answers = []
    for session, sequence, kind, data in step.answers:
        if kind is AnswerKind.ERROR:
            code, _, *rest = msgpack.unpackb(data)
            data = msgpack.packb([code, *rest])
        answers.append((session, sequence, kind, data))
    return step._replace(answers=answers)


def _call_in(calls: Sequence[tuple[Interpreter, Callable[[Any], Any], Any]]) -> list[Any]:
    """Make each (interpreter, function of this module, argument) call in a process of its own, and return the results."""
    path = os.pathsep.join(str(ROOT / folder) for folder in ("", "plugins", "primitives", "integrations"))
    with tempfile.TemporaryDirectory() as folder:
        running = []
        for number, ((python, hash_seed), function, argument) in enumerate(calls):
            file = Path(folder, str(number))
            file.write_bytes(pickle.dumps((function.__name__, argument)))
            code = f"from tests.simulator.chaos.replay.interpreters import _answer; _answer({str(file)!r})"
            environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": path}
            with file.with_suffix(".log").open("wb") as output:
                running.append((file, subprocess.Popen([python, "-c", code], env=environment, stderr=output)))
        for file, process in [(file, process) for file, process in running if process.wait()]:
            raise AssertionError(f"{process.args!r} failed:\n{file.with_suffix('.log').read_text()[-4_000:]}")
        return [pickle.loads(file.read_bytes()) for file, _ in running]


def _answer(file: str) -> None:
    function, argument = pickle.loads(Path(file).read_bytes())
    Path(file).write_bytes(pickle.dumps(globals()[function](argument)))


@click.command()
@click.argument("python")
@click.option("--seed", type=int, default=0, show_default=True, help="The first seed.")
@click.option("--count", type=click.IntRange(1), default=12, show_default=True, help="The number of seeds.")
def main(python: str, seed: int, count: int) -> None:
    """Compare this interpreter with PYTHON, which must have tauraft's dependencies."""
    one, other, seeds = Interpreter(sys.executable, 1), Interpreter(python, 2), range(seed, seed + count)
    ours, theirs = _call_in([(one, record, seeds[::2]), (other, record, seeds[1::2])])
    compared = compare([*ours, *theirs], one, other)
    click.echo("the interpreters agree: " + ", ".join(f"{number} {what}" for what, number in compared.items()))


if __name__ == "__main__":
    main()
