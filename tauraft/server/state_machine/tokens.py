"""Records the use of join tokens and the revocation of tokens, and forgets each record some time after it expires."""

from __future__ import annotations

from dataclasses import replace
from heapq import heappop, heappush
from typing import Final

from tauraft.protocol.system import UseToken
from tauraft.server.state_machine.tables import System, TokenRow

TOKENS_KEPT_S: Final = 86_400  # how long after expiry a join token is kept, since leaders' clocks differ


class Tokens:
    """Writes the table ``System.tokens``. Changes are part of the current transaction."""

    def __init__(self, system: System) -> None:
        self._system = system
        # A heap of the (expires_s, number) of each row, so that expired rows are found without reading the others. It
        # is not replicated, and is rebuilt if anything else has added or removed rows, as loading a snapshot does.
        self._expiries: list[tuple[int, str]] = []
        self._shape = -1

    def note(self, command: UseToken, now_s: int) -> None:
        """Record the use or revocation of a token, and delete the records of tokens that expired long ago."""
        tokens, lasting_learners = self._system.tokens, self._system.lasting_learners
        if tokens.shape != self._shape:
            self._expiries = sorted((row.expires_s, number) for number, row in tokens.range())
        self._shape = -1  # until the table and the heap agree again
        expired = []
        while self._expiries and self._expiries[0][0] + TOKENS_KEPT_S < now_s:
            expired.append(heappop(self._expiries)[1])
        for number in sorted(expired):
            del tokens[number]
        row = tokens.get(command.number)
        if row is None:
            row = TokenRow(command.expires_s)
            heappush(self._expiries, (row.expires_s, command.number))
        if not command.peer_id:
            row = replace(row, is_revoked=True)
        elif command.peer_id not in row.peer_ids and not row.is_revoked and len(row.peer_ids) < command.uses:
            row = replace(row, peer_ids=(*row.peer_ids, command.peer_id))
        tokens[command.number] = row
        self._shape = tokens.shape
        if command.peer_id in row.peer_ids and not row.is_revoked:
            if command.may_vote:
                lasting_learners.pop(command.peer_id, None)
            else:
                lasting_learners[command.peer_id] = command.number
