"""Recognizes the commands that end one of a session's holds or set its TTL, before they are sent (SAFETY 80).

Handles declare these commands through ``Tenure``. A command is recognized by its payload, so it does not matter who
submits it, or whether it is part of a transaction. ``tenure.py`` decides what each one means for the hold.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from tauraft import errors
from tauraft.client.waiters import Done, Submission
from tauraft.facade.command_paths import Part, may_have_run, may_write_without, parse, payloads_in
from tauraft.fsm import Command
from tauraft.fsm.payloads import decode_answer, starts_of_nesting_parts

if TYPE_CHECKING:
    from tauraft.facade.tenure import EngineTenure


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
