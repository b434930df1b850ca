"""Looks for steps on which a state machine behaves differently from a copy of its code.

This process generates each sequence and plays it, and the copy then plays the same steps. A sequence that reaches new
instructions is kept, and later ones continue from it. The seed is fixed, and the search ends after a fixed amount of
work, so it is repeatable. Only very slow handlers reach its limit on processor time first.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from itertools import chain, islice
from random import Random
from typing import Any, Final, NamedTuple
from uuid import UUID

from tauraft import errors
from tauraft.fsm import FSM, Command, Message
from tauraft.fsm.codecs.codec import message_schema
from tauraft.fsm.declarations.compatibility import Incompatible, check_readable
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import Registry, StoredSchema, beyond_schema, registry_of
from tauraft.testing.fsm_player import Advance, Effects, GiveUp, Install, Leave, Migrate, Send, Step, Upgrade
from tauraft.testing.fsm_values import Fact, Samples, facts_in
from tauraft.testing.released.copy_process import Copy, later_of
from tauraft.testing.released.observer import MAX_STEP_LINES, Declarations, Endless, Note, Notes, Observer, Tracer
from tauraft.testing.released.values import EdgeGenerator, Literals

NEW_STEPS: Final = 16
MAX_KEPT_STEPS: Final = 40
MAX_KEPT_LINES: Final = 3_000  # a sequence that runs more lines than this beyond its scenario is not continued
MAX_REPEATS: Final = 130  # how often one message is repeated, to reach a limit that counts commands
MAX_FACTS: Final = 60
MAX_ATTEMPTS: Final = 20
MAX_SHOWN_SUBJECTS: Final = 3
MAX_SHOWN_CHARS: Final = 300
LINES_PER_STEP: Final = 150  # tracing this many lines costs about as much as a step that runs none
STEPS_PER_START: Final = 6  # and so does a new replica, in steps
MEAN_STEP_S: Final = 0.001  # the processor time per step in this process, after which a search ends early
SHRINKING_STEPS: Final = 2_500
SESSIONS: Final = 3
_DURATIONS_S: Final = (1, 60, 3_600, 7 * 3_600, 86_400, 4 * 86_400, 20 * 86_400)
_IDS: Final[Mapping[type, Callable[[int], Any]]] = {str: "n{}".format, int: int, UUID: lambda one: UUID(int=one)}
_NOTHING: Final = Note("", "")


class Different(Exception):
    """The two behave differently. The message says how."""


class _Finding(NamedTuple):
    steps: Sequence[Step]
    text: str


class _Run:
    """One sequence, and the values that its later steps can reuse."""

    def __init__(self, observer: Observer) -> None:
        self.observer, self.player = observer, observer.player
        self.facts: dict[int, Sequence[Fact]] = {}
        self.senders: dict[int, int] = {}  # the session of each step that wrote rows

    def play(self, step: Step) -> Effects:
        effects, number = self.observer.play(step), len(self.player.steps) - 1
        if effects.error is None:
            sent = facts_in(step.message) if isinstance(step, Send) else ()
            found = chain(sent, facts_in(effects.answers, is_answer=True), facts_in(effects.rows))
            self.facts[number] = list(islice(found, MAX_FACTS))
            if isinstance(step, Send) and effects.rows:
                self.senders[number] = step.session
        return effects


def compare_declarations(fsm: type[FSM], released: Declarations) -> None:
    """Raise ``Different`` unless ``fsm`` declares what was released, apart from additions that need no new version."""
    now = Declarations.of(fsm)
    found = [f"{part} is new" for part in now.types if part not in released.types]
    found += [f"{part} is gone" for part in released.types if part not in now.types]
    found = [one for one in found if not one.startswith(("the answer", "the key"))]
    for part in (part for part in released.types if part in now.types):
        try:
            check_readable(released.types[part], now.types[part], part)
        except Incompatible as difference:
            found.append(str(difference))
    found += [f"{name} was {was}" for name, was in released.options.items() if now.options.get(name, was) != was]
    if not found and now.digest != released.digest:
        found.append("a type, the order of the tables, uses_reserve, teardown or a base class has changed")
    if found:
        raise Different("\n  ".join(["Its declarations differ:", *found]))


def compare_messages(fsm: type[FSM], copy: Copy, literals: Literals, files: Collection[str]) -> None:
    """Raise ``Different`` if ``fsm`` refuses or alters a message that is valid for the copy, and may be in a log."""
    registry, tracer = Registry([fsm]), Tracer(files, is_fine=False)
    for text, payload in sorted(copy.messages(literals), key=lambda one: len(one[0])):
        try:
            with tracer.tracing():
                message = registry.decode(payload)
        except Endless as where:
            raise Different(f"Decoding {text} does not end ({where}).") from None
        except errors.InvalidCommand as error:
            raise Different(f"The message {_short(text)} is no longer valid: {error}") from None
        if registry.encode(message) != payload:
            raise Different(f"The message {_short(text)} is now read as {message}.")


class Search:
    """Compares ``fsm`` with ``copy``, on clusters that begin with the version ``first``. Methods raise ``Different``.

    ``files`` are those of the current code, and ``released`` is the copy's stored schema. ``start`` has the steps with
    which every sequence begins.
    """

    def __init__(
        self, fsm: type[FSM], first: type[FSM], copy: Copy, released: bytes, files: Collection[str], samples: Samples
    ) -> None:
        self.start: list[Step] = []
        self._fsm, self._first, self._copy, self._samples = fsm, first, copy, samples
        self._released = StoredSchema(fsm.version, released)
        self._tracer = Tracer(files, is_fine=True)
        self._random = Random(0)
        self._catalog = registry_of(replace(find_plugins(autoload=False), omits_bundled=True))
        self._bundled: list[type[FSM]] = []  # each is added when a step turns out to need it, as in ``check_fsm``
        self._registry = Registry([first, fsm])
        self._succeeded: set[type[Message[Any]]] = set()
        self._work = 0.0  # in steps
        self._scenario = self._new_run()

    def play_given(self, step: Step) -> Effects:
        """Play a step of the scenario, and add it to ``start``."""
        while True:
            try:
                effects = self._scenario.play(step)
            except Endless as where:
                self._check([*self.start, step])
                raise Different(f"This step does not end ({where}):\n  {step}") from None
            if not self._add_bundled(self._scenario.player.wanted):
                self.start.append(step)
                return effects

    def play_if_known(self, step: Step) -> None:
        """Play a step of a scenario that was written for another version, unless this one lacks its message."""
        is_own = isinstance(step, Send) and step.message.fsm == self._fsm.fsm_name
        if isinstance(step, Send) and is_own and type(step.message) not in self._first.messages():
            return
        if not isinstance(step, Install):
            self.play_given(step)

    def run(self, literals: Literals, steps: int) -> None:
        """Compare generated sequences, until their work is that of about ``steps`` steps."""
        # A scenario may use a field that is new. Every cluster would refuse that while the released code runs.
        self.start = [one for one in self.start if not isinstance(one, Send) or self._is_released(one.message)]
        self._check(self.start)
        kept, random, end = [list(self.start)], self._random, self._work + steps
        end_s = os.times().user + steps * MEAN_STEP_S + 1
        while steps and self._work < end and os.times().user < end_s:
            latest = max(random.choices(range(len(kept)), k=2))
            run, constants, endless = self._new_run(), literals.choose(random), ""
            try:
                for step in kept[0 if random.random() < 0.2 else latest]:
                    run.play(step)
                for _ in range(NEW_STEPS):
                    progress = len(self._tracer.reached)
                    self._play_random(run, constants)
                    if len(self._tracer.reached) > progress and self._is_cheap(run):
                        kept.append(list(run.player.steps))
                if run.player.is_migrating:
                    run.play(Migrate(to_end=True))
            except Endless as where:
                endless = str(where)
            if self._add_bundled(run.player.wanted):
                kept, self._tracer.reached = [list(self.start)], set()
            elif finding := self._compare(run, endless):
                raise self._shortened(finding)

    def _is_cheap(self, run: _Run) -> bool:
        costs = run.observer.costs[len(self.start) :]
        return len(costs) <= MAX_KEPT_STEPS and sum(costs) <= MAX_KEPT_LINES

    def _new_run(self) -> _Run:
        return _Run(Observer(self._registry, self._first, later_of(self._registry, self._fsm), self._tracer))

    def _add_bundled(self, wanted: set[str]) -> bool:
        """Let ``start`` end by activating the bundled plugins among ``wanted``. Return False if none is missing."""
        catalog, present = self._catalog.catalog, {name for name, _, _ in self._registry.supported()}
        missing = sorted(wanted.intersection(catalog) - present)
        if missing:
            self._bundled += [self._catalog.class_of(name, catalog[name].version) for name in missing]
            self._registry = Registry([self._first, self._fsm, *self._bundled])
            self.start.append(Install(frozenset(name for name, _, _ in self._registry.supported()) - present))
            self._scenario = self._new_run()
            for step in self.start:
                self._scenario.play(step)
        return bool(missing)

    # Choosing the next step.

    def _play_random(self, run: _Run, constants: Sequence[Any]) -> None:
        random = self._random
        focus = max(random.choices(list(run.senders), k=2)) if run.senders else None
        session = run.senders[focus] if focus is not None and random.random() < 0.7 else random.randrange(SESSIONS)
        if event := self._draw_event(run, session, constants):
            run.play(event)
            return
        active = [one for one in run.player.replica.machine.active_fsms() if one.fsm_name not in run.player.later]
        kinds = [kind for one in active for kind in one.messages() if not kind.by_timer]
        if not kinds:
            return
        weights = [(3 if issubclass(one, Command) else 1) * (1 if one in self._succeeded else 2) for one in kinds]
        (kind,) = random.choices(kinds, weights)
        facts = dict(sorted(run.facts.items())[-20:])
        generator = EdgeGenerator(random, self._samples, constants, facts, focus, random.choice((0.3, 0.9, 1.0)))
        message = self._draw_message(kind, generator)
        if message is None or run.play(Send(session, message)).error is not None:
            return
        self._succeeded.add(kind)
        if isinstance(message, Command) and random.random() < 0.03:
            counts = [one + 1 for one in constants if type(one) is int and 2 < one < MAX_REPEATS]
            vary = self._variation(message)
            for number in range(random.choice([4, *counts])):
                with suppress(ValueError, TypeError, errors.TauraftError):
                    if self._is_released(varied := vary(number)):
                        run.play(Send(session, varied))
                if self._tracer.lines > MAX_KEPT_LINES:
                    break

    def _variation(self, message: Any) -> Callable[[int], Any]:
        """Return a function that repeats a message, perhaps with another value of a field that may be an id."""
        names = [one.name for one in message_schema(type(message)).fields]
        name = self._random.choice(["", *(one for one in names if type(getattr(message, one)) in _IDS)])
        if not name:
            return lambda number: message
        return lambda number: replace(message, **{name: _IDS[type(getattr(message, name))](number + 1)})

    def _draw_message(self, kind: type[Message[Any]], generator: EdgeGenerator) -> Message[Any] | None:
        for _ in range(MAX_ATTEMPTS):
            with suppress(Exception):  # The class may refuse these values.
                recipe = generator.draw(message_schema(kind))
                with self._tracer.tracing():
                    message: Message[Any] = recipe(generator.facts)
                if self._is_released(message):
                    return message
        return None

    def _is_released(self, message: Message[Any]) -> bool:
        """Return whether a message uses no new field or enum member, which a cluster refuses until all have it."""
        payload = self._registry.encode(message)
        return message.fsm != self._fsm.fsm_name or not beyond_schema(self._released, type(message), payload)

    def _draw_event(self, run: _Run, session: int, constants: Sequence[Any]) -> Step | None:
        random, player = self._random, run.player
        if player.is_migrating:
            if random.random() < 0.6:
                return random.choice((Migrate(False), Migrate(True), GiveUp(session), Leave(session, False)))
        elif self._fsm not in map(type, player.replica.machine.active_fsms()) and random.random() < 0.15:
            return Upgrade(self._fsm)
        if random.random() < 0.8:
            return None
        named_s = [one.total_seconds() for one in constants if isinstance(one, timedelta)]
        durations_ns = [int(random.choice(one) * SECOND_NS) for one in (_DURATIONS_S, named_s) if one]
        if (timer_ns := player.until_next_timer_ns()) is not None:
            durations_ns.append(timer_ns)
        events: list[Step] = [GiveUp(session), Leave(session, random.random() < 0.5), *map(Advance, durations_ns)]
        return random.choice(events)

    # Comparing.

    def _check(self, steps: Sequence[Step]) -> None:
        if finding := self._replay(steps):
            raise self._shortened(finding)

    def _replay(self, steps: Sequence[Step]) -> _Finding | None:
        run = self._new_run()
        try:
            for step in steps:
                run.observer.play(step)
        except Endless as where:
            return self._compare(run, str(where))
        return self._compare(run, "")

    def _compare(self, run: _Run, endless: str) -> _Finding | None:
        """Play the steps of ``run`` on the copy. ``endless`` says where the last step was stopped, if it was."""
        steps, notes = run.player.steps, run.observer.notes
        released = self._copy.play(self._first.version, self._bundled, steps, self._registry)
        lines = sum(run.observer.costs) + MAX_STEP_LINES * (bool(endless) or len(released.notes) < len(notes))
        self._work += STEPS_PER_START + len(steps) + lines / LINES_PER_STEP
        for count, (old, new) in enumerate(zip(released.notes, notes, strict=False), 1):
            subjects = [one for one in old | new if old.get(one, _NOTHING).stored != new.get(one, _NOTHING).stored]
            if subjects:
                subjects = subjects if "the revision" in old else subjects[:1]  # The copy has not run the step.
                if self._add_bundled(released.wanted):  # Only the copy needs that plugin, and has failed without it.
                    return self._replay([self.start[-1], *steps])
                texts = (
                    f"\n{_short(one[0].upper() + one[1:])} differs:"
                    f"\n  released: {_shown(old, one)}\n  now:      {_shown(new, one)}"
                    for one in subjects[:MAX_SHOWN_SUBJECTS]
                )
                return _Finding(steps[:count], "".join(texts))
        # If the released code is also slow here, the generated values are merely too large.
        if endless and len(notes) < len(steps) == len(released.costs) and released.costs[-1] < MAX_STEP_LINES / 20:
            return _Finding(steps, f"\nThe last step does not end ({endless}), but it did in the released code.")
        return None

    def _shortened(self, finding: _Finding) -> Different:
        """Remove steps, first in large pieces, for as long as a difference remains."""
        end, size = self._work + SHRINKING_STEPS, len(finding.steps)
        while size and self._work < end:
            at, count = len(finding.steps) - 1, len(finding.steps)
            while at > 0 and self._work < end:
                steps, low = finding.steps, max(0, at - size)
                installs = [one for one in steps[low:at] if isinstance(one, Install)]
                if len(installs) < at - low:
                    finding = self._replay([*steps[:low], *installs, *steps[at:]]) or finding
                at = min(low, len(finding.steps) - 1)
            size = size // 2 or int(len(finding.steps) < count)
        shown = [f"\n  {_short(str(one))}" for one in finding.steps if not isinstance(one, Install)]
        return Different(f"After these steps:{''.join(shown)}{finding.text}")


def _shown(notes: Notes, subject: str) -> str:
    if subject in notes:
        return _short(notes[subject].shown)
    return "no answer" if subject.startswith("the answer") else "not changed by this step"


def _short(text: str) -> str:
    """Write a long generated string as a product, such as ``'a' * 91``, and cut off what is still too long."""
    text = re.sub(r"'([ax])\1{15,}'", lambda run: f"'{run[1]}' * {len(run[0]) - 2}", text)
    return text if len(text) <= MAX_SHOWN_CHARS else f"{text[:MAX_SHOWN_CHARS]}..."
