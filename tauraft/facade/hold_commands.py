"""Recognizes the commands that end one of a session's holds or set its TTL, before they are sent (SAFETY 80).

Handles declare these commands through ``Tenure``. A command is recognized by its payload, so it does not matter who
submits it, or whether it is part of a transaction. ``tenure.py`` decides what each one means for the hold.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from tauraft import errors
from tauraft.client.waiters import Done, Submission
from tauraft.engine.running_blocks import RunningBlock
from tauraft.fsm import Command
from tauraft.fsm.payloads import decode_answer

if TYPE_CHECKING:
    from tauraft.facade.tenure import EngineTenure


class HoldCommands:
    """The declared commands of one session's holds, by payload. Any thread may use it."""

    def __init__(self) -> None:
        self.holds: dict[bytes, EngineTenure] = {}
        # The commands that set a TTL, with that TTL in ns. All others end their hold.
        self.renewals: dict[bytes, tuple[Command[Any], int]] = {}

    def forget(self, payloads: Sequence[bytes]) -> None:
        for payload in payloads:
            self.holds.pop(payload, None)
            self.renewals.pop(payload, None)

    def find(self, command: Command[Any], payload: bytes) -> HoldChange | None:
        """Return what ``command`` and its parts may do to the holds, or None if they concern none."""
        if not self.holds or not (command.encoded_parts or payload in self.holds):
            return None
        change = HoldChange()
        for part in (payload, *(part for field in command.encoded_parts for part in getattr(command, field))):
            renewal, hold = self.renewals.get(part), self.holds.get(part)
            if hold is not None and renewal is None:
                change.ended.append(hold)
            elif hold is not None and renewal is not None:
                change.renewed.append((hold, *renewal, part is payload))
        return change


class HoldChange:
    """What one submitted command may do to holds."""

    def __init__(self) -> None:
        self.ended: list[EngineTenure] = []
        # Each item has the hold, the renewal, its TTL in ns, and whether the renewal is the whole command.
        self.renewed: list[tuple[EngineTenure, Command[Any], int, bool]] = []
        self._sent_ns = 0
        self._ended_in_time: list[EngineTenure] = []

    def unfenced(self, blocks: Sequence[RunningBlock]) -> Sequence[RunningBlock]:
        """Leave out the blocks whose holds the command ends, because the cluster checks those tokens (SAFETY 81)."""
        return [block for block in blocks if block.tenure not in self.ended]

    # ---- in the engine ----

    def send(self, submit: Callable[..., Submission], done: Done, now_ns: int) -> Submission:
        """Send the command with ``submit(done=...)``, and tell the holds its outcome before ``done`` is called."""

        def settle(data: bytes | None, error: BaseException | None) -> None:
            self._settle(data, error)
            done(data, error)

        self.begin(now_ns)
        try:
            return submit(done=settle)
        except errors.TauraftError as error:
            self._settle(None, error)
            raise

    def begin(self, now_ns: int) -> None:
        """Tell the holds that the command is about to be sent."""
        self._sent_ns = now_ns
        self._ended_in_time = [hold for hold in self.ended if not hold.refuses_calls]
        for hold in self.ended:
            hold.possible_ends += 1
        for hold, renewal, ttl_ns, _ in self.renewed:
            hold.change_ttl(renewal, ttl_ns, now_ns)

    def _settle(self, data: bytes | None, error: BaseException | None) -> None:
        if error is None:
            for hold in self._ended_in_time:
                hold.was_given_up = True
        elif getattr(error, "outcome", None) == "not-applied":
            for hold in self.ended:
                hold.possible_ends -= 1
        for hold, renewal, _, is_whole in self.renewed:
            if data is not None and is_whole:
                hold.was_renewed(self._sent_ns, decode_answer(renewal, data))
            hold.renewal_ends(error)
            hold.reschedule()
