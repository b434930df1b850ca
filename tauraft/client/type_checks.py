"""The client's side of the comparison of message types (docs/internals/releases.md).

Before the first message of a class goes out on a link, the client sends the layouts of that class and of its answer.
It does not wait for the reply. The replica handles both in order, and refuses a message that either side would misread.

A command that the cluster has accepted over an earlier link can no longer be refused. Its answer arrives after the
reply to the layouts, so ``unreadable`` can tell the session not to pass that answer on.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft import errors
from tauraft.fsm.codecs.caller_types import MessageTypes, Name, Types
from tauraft.fsm.codecs.payloads import answer_lost
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.protocol import Call, Link, MalformedFrame
from tauraft.protocol.calls import COMPARE_TYPES


class TypeChecks:
    """The types that a session has sent on its current link. ``next_number`` returns the id for a new request."""

    def __init__(self, next_number: Callable[[], int]) -> None:
        self._next_number = next_number
        self.sent: dict[Name, MessageTypes] = {}
        self.differences: dict[MessageTypes, str] = {}  # the types whose answers this replica encodes differently
        self._unanswered: dict[int, list[MessageTypes]] = {}

    def send(self, link: Link, types: Types, payload: bytes) -> None:
        """Send those of ``types`` that ``payload`` contains, unless the replica already has them."""
        # ``list`` copies the values in one step, while other threads may add to them.
        new = [one for one in list(types.values()) if self.sent.get(one.name) is not one and one.prefix in payload]
        if new:
            number = self._next_number()
            self._unanswered[number] = new
            self.sent |= {one.name: one for one in new}
            layouts = pack_bytes([[*one.name, one.message, one.answer] for one in new])
            link.send_later(Call(number, COMPARE_TYPES, {"layouts": layouts}))

    def answered(self, number: int, data: bytes) -> None:
        """Compare the replica's layouts of the answers. Replies to other requests are ignored."""
        if (asked := self._unanswered.pop(number, None)) is None:
            return
        try:
            pairs = list(zip(asked, unpack_bytes(data), strict=True))
        except (ValueError, TypeError) as error:
            raise MalformedFrame(f"expected one layout for each type in the answer to {COMPARE_TYPES}") from error
        for types, layout in pairs:
            types.members_answer = layout
            if found := types.answer_difference(layout):
                self.differences[types] = found

    def refused(self, number: int) -> None:
        """Forget a request that failed."""
        self._unanswered.pop(number, None)

    def unreadable(self, types: Types, payload: bytes) -> errors.TauraftError | None:
        """Return the error to raise in place of the answer to the command in ``payload``, or None if it is readable."""
        for one, found in self.differences.items():
            if types.get(one.name) is one and one.prefix in payload:
                return answer_lost(found)
        return None
