"""Generates commands for every bundled plugin and for ``Awkward``, with names and values that interpreters treat differently.

The commands are drawn from their schemas, so a new bundled command is included without a change here. They reuse the
names and tokens of earlier commands and answers, so some succeed and many are refused. They never touch the keys, locks
and counters of the other clients in a run, because those have ASCII names.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from hashlib import sha256
from math import inf, nan
from random import Random
from typing import Any, Final, cast

from tauraft.errors import TauraftError
from tauraft.fsm import Command, Message
from tauraft.fsm.codecs.codec import INT_MAX, message_schema
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.limits import MAX_DEPTH
from tauraft.testing.fsm_values import Fact, Generator, Samples, facts_in
from tauraft_integrations import znodes
from tauraft_primitives.console import messages as console
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.kv import messages as kv
from tests.simulator.chaos.replay.awkward_plugin import Awkward, MarkUp, Nest

# Python 3.11 has Unicode 14. It treats these characters as unassigned, so ``repr`` escapes them, and they are neither
# letters nor digits.
RECENT: Final = (
    "\U0001fa77",  # an emoji of Unicode 15
    "\U0001fae9/\U0001faea",  # emoji of Unicode 16 and 17
    "\U00011f51\U00011f52",  # Kawi digits, of Unicode 15
    "\ua7cb\u0264",  # an upper-case letter of Unicode 16, and its much older lower case
    "\u2ffc\U00031350",  # a symbol of Unicode 15.1, and an ideograph of Unicode 15
)
ODD: Final = (
    "\u00df\u1e9e\u0130\u0131",  # sharp s and dotted i change their length with their case
    "\u03a3\u03c2\u212a",  # final sigma, and the Kelvin sign, whose lower case is ASCII
    "\u0661\u0662\u0663",  # digits that ``int`` accepts
    "\u00b2",  # a digit that ``int`` rejects
    "\u00a0\u2003\u2028\u0085",  # spaces and line breaks
    "\u00e9e\u0301",  # the same letter, composed and decomposed
    "\u201c'\"\\{0}%s\n",  # quotes, and what templates and escapes are made of
    "\U0010ffff\ufeff\x7f",  # never assigned, or never printable
)
FLOATS: Final = (0.0, -0.0, nan, inf, 5e-324, 0.1, 0.1 + 0.2, 1.0, 1.0, 2.5, 30.0, 30.0, 1e22, 1.7976931348623157e308)
INTS: Final = (-INT_MAX - 1, -1, 0, 0, 1, 1, 1, 1, 2, 2, 2, 3, (1 << 53) + 1, INT_MAX)
ROUNDS_PER_DECK: Final = 4
RECALLED: Final = 2  # how many of a plugin's latest grants may lend their values


@cache
def bundled_messages() -> tuple[type[Message[Any]], ...]:
    """Return the commands and queries of all bundled plugins, in the same order in every process."""
    kinds = {kind for fsm in find_plugins(()).fsms if fsm.fsm_name.startswith("tauraft.") for kind in fsm.messages()}
    return tuple(sorted(kinds, key=lambda kind: (kind.fsm, kind.tag)))


class AwkwardCommands:
    """A seeded source of messages. Pass each answer to ``learn``, so that later commands can use its tokens."""

    def __init__(self, random: Random) -> None:
        self._random = random
        # With few names, commands meet each other's locks, queues and keys.
        self.names = (*random.sample(RECENT, 2), random.choice(ODD))
        self._samples = _samples(self.names)
        self._kinds: defaultdict[str, list[type[Message[Any]]]] = defaultdict(list)
        for kind in (*bundled_messages(), *sorted(Awkward.messages(), key=lambda kind: kind.tag)):
            self._kinds[kind.fsm].append(kind)
        self._facts: defaultdict[str, dict[int, list[Fact]]] = defaultdict(dict)
        self._learned = 0

    def rounds(self) -> Iterator[list[Command[Any]]]:
        """Yield batches of commands forever. The first ``ROUNDS_PER_DECK`` batches have every command, and so on."""
        deck = [kind for kinds in self._kinds.values() for kind in kinds if issubclass(kind, Command)]
        while True:
            self._random.shuffle(deck)
            for first in range(ROUNDS_PER_DECK):
                yield [cast(Command[Any], self._build(kind)) for kind in deck[first::ROUNDS_PER_DECK]]

    def related(self, message: Message[Any]) -> Message[Any]:
        """Return another command or a query of the same plugin, to accompany ``message`` in a transaction."""
        return self._build(self._random.choice(self._kinds[message.fsm]))

    def learn(self, command: Command[Any], answer: Any) -> None:
        tokens = [fact for fact in facts_in(answer, is_answer=True) if _is_like_a_token(fact.value)]
        if not tokens:
            return
        facts = self._facts[command.fsm]
        self._learned += 1
        facts[self._learned] = [*tokens[:4], *(fact for fact in facts_in(command) if fact.value in self.names)]
        if len(facts) > RECALLED:
            del facts[next(iter(facts))]

    def _build(self, kind: type[Message[Any]]) -> Message[Any]:
        facts, random = self._facts[kind.fsm], self._random
        for _ in range(1_000):
            generator = Generator(random, self._samples, (), facts, random.choice([*facts] or [None]), 0.9)
            try:
                message: Message[Any] = generator.draw(message_schema(kind))(facts)
                if isinstance(message, kv.Transact):
                    then, otherwise = [(encode_message(self.related(message)),) for _ in range(2)]
                    message = dataclasses.replace(message, then=then, otherwise=otherwise)
                encode_message(message)
            except TauraftError, TypeError, ValueError:
                continue  # the message's class rejects these values, so no client could send them
            return message
        raise AssertionError(f"no valid {kind.fsm}/{kind.tag} was drawn; add values for its fields to _samples")


def _is_like_a_token(value: object) -> bool:
    """Tokens and ids are revisions, so they are larger than counts and smaller than timestamps."""
    return type(value) is int and 20 < value < 10**6


def _samples(names: tuple[str, ...]) -> Samples:
    hashes = [sha256(name.encode()).hexdigest() for name in names]
    return {
        str: names,
        int: INTS,
        float: FLOATS,
        bytes: (b"", b"\xff\x00", names[0].encode()),
        cron.Schedule: _schedules(),
        (console.Admit, "code"): hashes,
        (console.AdmitOperator, "code"): hashes,
        (console.Enter, "visit"): hashes,
        (znodes.Change, "path"): [f"/{names[0]}", f"/{names[1]}", f"/{names[0]}/{names[2]}", names[0]],
        (kv.Transact, "then"): [()],
        (kv.Transact, "otherwise"): [()],
        (MarkUp, "hosts"): (1, 20),
        (Nest, "depth"): (1, MAX_DEPTH - 2, MAX_DEPTH - 1, MAX_DEPTH, 500, 5_000),
    }


@cache
def _schedules() -> tuple[cron.Schedule, ...]:
    """Return schedules that are due seldom, so that they do not keep a run busy. ``Trigger`` starts their jobs."""
    return (
        read_spec("@every 1h"),
        read_spec("30 2 * * *", "Europe/Berlin"),
        read_spec("0 0 L * *", "Australia/Lord_Howe"),
    )
