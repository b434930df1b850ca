"""Recognizes the commands that end one of a session's holds or set its TTL, before they are sent (SAFETY 80).

Handles declare these commands through ``Tenure``. A command is recognized by its payload, so it does not matter who
submits it, or whether it is part of a transaction. ``engine_tenure.py`` decides what each one means for the hold.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

from tauraft import errors
from tauraft.client.waiters import Done, Submission
from tauraft.fsm import Command, Message
from tauraft.fsm.codecs.payloads import decode_answer, decode_own_part, kind_of_own_part, starts_of_nesting_parts
from tauraft.fsm.declarations.options import MessageOptions
from tauraft.limits import MAX_PART_DEPTH

if TYPE_CHECKING:
    from tauraft.facade.engine_tenure import EngineTenure


class HoldCommands:
    """The declared commands of one session's holds, by payload. Any thread may use it."""

    def __init__(self) -> None:
        self.holds: dict[bytes, EngineTenure] = {}
        # The commands that set a TTL, with that TTL in ns. All others end their hold.
        self.renewals: dict[bytes, tuple[Command[Any], int]] = {}
        # The commands that end lost holds. The cluster may still accept them, but a program need never send them.
        self._lost: WeakValueDictionary[bytes, EngineTenure] = WeakValueDictionary()

    def forget(self, payloads: Sequence[bytes]) -> None:
        for payload in payloads:
            if self.holds.pop(payload, None) is None:
                self._lost.pop(payload, None)
            self.renewals.pop(payload, None)

    def weaken(self, payloads: Sequence[bytes]) -> None:
        """Keep the commands of a lost hold only for as long as the program keeps the hold."""
        for payload in payloads:
            if (hold := self.holds.get(payload)) is not None and payload not in self.renewals:
                self._lost[payload] = hold
            self.holds.pop(payload, None)
            self.renewals.pop(payload, None)

    def find(self, command: Command[Any], payload: bytes) -> HoldChange | None:
        """Return what ``command`` and its parts may do to the holds, or None if they concern none."""
        if not self.holds and not self._lost:
            return None
        if self._hold_of(payload) is None and not (command.encoded_parts and self._may_be_in_parts(command)):
            return None
        change = HoldChange(whole := parse(command, payload))
        for part in payloads_in(whole):
            renewal, hold = self.renewals.get(part), self._hold_of(part)
            if hold is not None and renewal is None:
                change.ends[part] = hold
            elif hold is not None and renewal is not None:
                change.renewed.append((hold, *renewal, part is payload))
        return change if change.ends or change.renewed else None

    def _may_be_in_parts(self, command: Command[Any]) -> bool:
        """Return whether a part concerns a hold or has parts itself. This is much cheaper than parsing them all."""
        nesting = starts_of_nesting_parts()
        parts = [part for field in command.encoded_parts for part in getattr(command, field)]
        return any(part.startswith(nesting) or self._hold_of(part) is not None for part in parts)

    def _hold_of(self, payload: bytes) -> EngineTenure | None:
        return self.holds.get(payload) or (self._lost.get(payload) if self._lost else None)


class HoldChange:
    """What one submitted command may do to holds."""

    def __init__(self, whole: Part) -> None:
        self.ends: dict[bytes, EngineTenure] = {}  # the parts that end a hold if they run
        # Each item has the hold, the renewal, its TTL in ns, and whether the renewal is the whole command.
        self.renewed: list[tuple[EngineTenure, Command[Any], int, bool]] = []
        self._whole = whole
        self._sent_ns = 0
        self._sent_in_time: set[bytes] = set()

    def is_safe_without(self, lost: EngineTenure) -> bool:
        """Return whether a block may send the command although it has lost the hold ``lost`` (SAFETY 81)."""
        fences = {part for part, hold in self.ends.items() if hold is lost or hold.is_in_batch_with(lost)}
        return bool(self.ends) and not may_write_without(self._whole, fences, harmless=self.ends)

    # ---- in the engine ----

    def send(self, submit: Callable[..., Submission], done: Done, now_ns: int) -> Submission:
        """Send the command with ``submit(done=...)``, and tell the holds its outcome before ``done`` is called."""

        def settle(data: bytes | None, error: BaseException | None) -> None:
            self.settle(data, error)
            done(data, error)

        self.begin(now_ns)
        try:
            return submit(done=settle)
        except errors.TauraftError as error:
            self.settle(None, error)
            raise

    def begin(self, now_ns: int) -> None:
        """Tell the holds that the command is about to be sent."""
        self._sent_ns = now_ns
        self._sent_in_time = {part for part, hold in self.ends.items() if not hold.refuses_calls}
        for hold in self.ends.values():
            hold.possible_ends += 1
        for hold, renewal, ttl_ns, _ in self.renewed:
            hold.change_ttl(renewal, ttl_ns, now_ns)

    def settle(self, data: bytes | None, error: BaseException | None) -> None:
        """Tell the holds the command's final outcome."""
        if data is not None or getattr(error, "outcome", None) == "not-applied":
            ran = set() if data is None else set(may_have_run(self._whole, data))
            for part, hold in self.ends.items():
                if part in ran:
                    hold.was_given_up |= part in self._sent_in_time
                else:
                    hold.possible_ends -= 1
        for hold, renewal, _, is_whole in self.renewed:
            if data is not None and is_whole:
                hold.was_renewed(self._sent_ns, decode_answer(renewal, data))
            hold.renewal_ends(error)
            hold.reschedule()


# Works out which parts of a command can run together, and which of them have run (SAFETY 80 and 81).
#
# A transaction runs all its parts, a conditional one runs one of two branches, and both can be nested. A *path* is one
# choice of branches. Nothing is known about the paths of a plugin's own command with ``encoded_parts``, so each of its
# parts may or may not run. The code above decides what the parts mean for holds.


class Part(NamedTuple):
    """A message and the messages in it. ``writes`` says whether it may change anything apart from them."""

    payload: bytes
    writes: bool
    message: Message[Any] | None  # None unless it has branches
    branches: dict[str, list[Part]]  # by the name of their field


def parse(message: Message[Any], payload: bytes, depth: int = 0) -> Part:
    """Return the tree of ``message``, which is encoded as ``payload``."""
    branches = {
        field: [_parse_part(part, depth + 1) for part in getattr(message, field)] for field in message.encoded_parts
    }
    return Part(payload, _may_write(type(message)), message if branches else None, branches)


def payloads_in(part: Part) -> Iterator[bytes]:
    """Yield the payload of ``part`` and those of all messages in it."""
    yield part.payload
    for branch in part.branches.values():
        for inner in branch:
            yield from payloads_in(inner)


def may_have_run(part: Part, answer: bytes) -> Iterator[bytes]:
    """Yield each payload that may have run according to ``answer``."""
    yield part.payload
    if part.message is None:
        return
    if (branch_taken := MessageOptions(type(part.message)).branch_taken) is None:
        yield from payloads_in(part)
        return
    field, answers = branch_taken(decode_answer(part.message, answer))
    for inner, inner_answer in zip(part.branches[field], answers, strict=False):
        yield from may_have_run(inner, inner_answer)


def may_write_without(part: Part, fences: Collection[bytes], harmless: Collection[bytes]) -> bool:
    """Return whether some path writes although it runs none of ``fences``. A ``harmless`` part is no write."""
    if _always_runs(part, fences):
        return False
    if part.writes and part.payload not in harmless:
        return True
    return any(
        may_write_without(inner, fences, harmless) for branch in _branches_without(part, fences) for inner in branch
    )


def _always_runs(part: Part, fences: Collection[bytes]) -> bool:
    return part.payload in fences or (bool(part.branches) and not _branches_without(part, fences))


def _branches_without(part: Part, fences: Collection[bytes]) -> list[list[Part]]:
    """Return the branches of ``part`` that may run without any of ``fences``."""
    if part.message is None or MessageOptions(type(part.message)).branch_taken is None:
        return list(part.branches.values())
    return [branch for branch in part.branches.values() if not any(_always_runs(inner, fences) for inner in branch)]


def _parse_part(payload: bytes, depth: int) -> Part:
    kind = kind_of_own_part(payload)
    if kind is not None and not kind.encoded_parts:
        return Part(payload, _may_write(kind), None, {})
    message = decode_own_part(payload) if kind is not None and depth <= MAX_PART_DEPTH else None
    return Part(payload, True, None, {}) if message is None else parse(message, payload, depth)


def _may_write(kind: type[Message[Any]]) -> bool:
    return issubclass(kind, Command) and not MessageOptions(kind).only_reads
