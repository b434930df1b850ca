"""Plays a client that sends the commands of ``awkward_commands.py`` alone, in transactions and as delegated requests.

The client checks nothing itself. Its purpose is to fill the log that the shadow and the other interpreter replay.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from hashlib import sha256
from itertools import islice
from random import Random
from typing import Any, Final, NamedTuple, cast

import trio

from tauraft.core import EntryKind
from tauraft.errors import TauraftError
from tauraft.fsm import Command
from tauraft.fsm.codecs.codec import compile_codec, names_of
from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.protocol import AnswerKind
from tauraft.protocol.delegation import OpenFor, RunFor
from tauraft.protocol.system import Transaction
from tauraft.server.state_machine import decode_batch
from tauraft.simulator.world import SimulatedClient
from tests.simulator.chaos.replay import steps
from tests.simulator.chaos.replay.awkward_commands import ROUNDS_PER_DECK, AwkwardCommands
from tests.simulator.chaos.replay.awkward_plugin import MarkUp
from tests.simulator.chaos.replay.logs import Log
from tests.simulator.chaos.workload import Work, Workload

# Below this cluster level, the text of a refusal and the identity of a row still count, so members would diverge.
LEVEL: Final = 4
ROUNDS: Final = 3 * ROUNDS_PER_DECK
WAIT_NS: Final = SECOND_NS  # how long a command may wait, for a lock for example
FORMS: Final = ("alone", "in a transaction", "delegated")
_PARTS: Final = compile_codec(tuple[bytes, ...])


class Answered(NamedTuple):
    fsm: str
    tag: str
    form: str
    is_refused: bool


def awkward_job(workload: Workload) -> Work:
    """Return a job for ``Workload.employ`` that sends awkward commands."""

    def level() -> int:
        leader = workload.world.leader
        return 0 if leader is None or leader.replica is None else leader.replica.machine.state.level

    return AwkwardClient(
        Random(f"awkward {workload.world.seed}"), lambda: workload.is_over, level
    ).send_awkward_commands


class AwkwardClient:
    """Sends ``ROUNDS`` rounds of commands in all, however many sessions that takes.

    ``is_over`` returns whether the run has ended, and ``level`` returns the cluster level.
    """

    def __init__(self, random: Random, is_over: Callable[[], bool], level: Callable[[], int]) -> None:
        self._commands = AwkwardCommands(random)
        self._rounds = islice(self._commands.rounds(), ROUNDS)
        self._is_over, self._level = is_over, level

    async def send_awkward_commands(self, client: SimulatedClient, random: Random) -> None:
        """Do the work of one session. This is a job for ``Workload.employ``."""
        secret, detached = random.randbytes(32), 0
        async with trio.open_nursery() as nursery:
            while not self._is_over() and not client.is_lost:
                commands = next(self._rounds, None) if self._level() >= LEVEL else None
                if commands is None:
                    await trio.sleep(1)
                    continue
                if not detached:
                    opening = OpenFor(
                        "web", Rank.MEMBER, sha256(secret).digest(), 10 * SECOND_NS, self._commands.names[0]
                    )
                    answer = await _submit(client, opening)
                    detached = 0 if answer is None else decode_answer(opening, answer)
                # A constant is rewritten in every round, so that any stretch of the log is likely to have one.
                for command in (MarkUp(2), *commands):
                    nursery.start_soon(self._send, client, random, command, detached, secret)
                await trio.sleep(random.uniform(0.1, 0.7))

    async def _send(
        self, client: SimulatedClient, random: Random, command: Command[Any], detached: int, secret: bytes
    ) -> None:
        form, payload = random.choices(FORMS, (2, 1, 1))[0], encode_message(command)
        if form == "alone":
            answer = await _submit(client, command)
        elif form == "in a transaction":
            others = [encode_message(self._commands.related(command)) for _ in range(random.randrange(2))]
            answer = await _submit(client, Transaction((payload, *others)))
            answer = answer and _PARTS.decode(answer)[0]
        else:
            session, request_id = random.choice((0, detached, detached)), random.choice(("", random.randbytes(4).hex()))
            request = RunFor("web", Rank.MEMBER, (payload,), session, secret, request_id, WAIT_NS)
            answer = await _submit(client, request)
            if request_id and random.random() < 0.5:
                await _submit(client, request)  # a retry gets the stored answer
        if answer is not None:
            self._commands.learn(command, decode_answer(command, answer))


async def _submit(client: SimulatedClient, command: Command[Any]) -> bytes | None:
    """Return the encoded answer to ``command``, or None if it failed.

    ``SimulatedClient.submit`` does not fit, because it has to be told whether a command waits, and cannot decode the
    answer to a delegated request.
    """
    session, is_done, answers = client.connector.session, trio.Event(), list[bytes | None]()

    def finish(data: bytes | None, error: BaseException | None) -> None:
        answers.append(data if error is None else None)
        is_done.set()

    try:
        submission = session.submit(
            encode_message(command), waits=None, timeout_ns=2 * WAIT_NS, plain_timeout_ns=0, done=finish
        )
    except TauraftError:
        return None
    await is_done.wait()
    if answers[0] is not None:
        session.taken(submission)
    return answers[0]


def answered_commands(logs: Iterable[Log]) -> Counter[Answered]:
    """Replay ``logs``, and count the commands that were answered. A transaction counts as its first part."""
    counts: Counter[Answered] = Counter()
    for log in logs:
        machine, sent = log.new_machine(), dict[tuple[int, int], bytes]()
        for entry in log.entries:
            if entry.kind is EntryKind.BATCH:
                sent.update(((item[0], item[1]), item[4]) for item in decode_batch(entry.data).items if item[0])
            for session, sequence, kind, _ in steps.apply(machine, entry).answers:
                if (payload := sent.pop((session, sequence), None)) is None:
                    continue
                form = {"Transaction": "in a transaction", "RunFor": "delegated"}.get(names_of(payload)[1], "alone")
                if form != "alone":
                    parts = cast(Any, machine.registry.decode(payload)).commands
                    payload = parts[0] if parts else payload
                counts[Answered(*names_of(payload), form, kind is AnswerKind.ERROR)] += 1
    return counts
