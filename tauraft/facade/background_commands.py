"""Submits the commands whose answers no caller waits for, and repeats those that the cluster cannot accept yet.

The session resends a command until it is answered, and keeps it ahead of later ones. The answer may be a refusal that
lasts until an operator acts: the quota is reached, or the plugin is suspended. Later calls cannot wait for that, because
they free space and release other plugins' holds. Such a command is therefore submitted again in front of each later
call, and periodically (SAFETY 82).

Everything here runs in the engine's loop.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from tauraft import errors
from tauraft.client.session import Session
from tauraft.client.waiters import NEVER, Done
from tauraft.fsm.caller_types import Types

TEMPORARY_REFUSALS: Final = (errors.Overloaded, errors.Suspended, errors.QuotaExceeded)


class BackgroundCommands:
    """The background commands of one session. ``retry_later`` calls a function after the pause that suits an error."""

    def __init__(self, session: Session, retry_later: Callable[[BaseException, Callable[[], object]], object]) -> None:
        self.refused: dict[int, Callable[[], None]] = {}  # by the order in which the commands were first submitted
        self._session = session
        self._retry_later = retry_later
        self._count = 0
        self._is_retry_scheduled = False

    def submit(
        self, payload: bytes, types: Types, done: Done, *, names_token: bool = False, takes_hold: bool = False
    ) -> None:
        """Submit a command, and pass its final outcome to ``done``. ``Session.submit`` explains the arguments."""
        if self.refused:
            self.retry()
        self._count += 1
        send = partial(self._session.submit, payload, types=types, names_token=names_token, takes_hold=takes_hold)
        self._attempt(self._count, send, done)

    def retry(self) -> None:
        """Submit the refused commands again."""
        refused, self.refused = self.refused, {}
        for number in sorted(refused):
            refused[number]()

    def _attempt(self, number: int, send: Callable[..., object], done: Done) -> None:
        def answered(data: bytes | None, error: BaseException | None) -> None:
            if not isinstance(error, TEMPORARY_REFUSALS):
                done(data, error)
                return
            self.refused[number] = partial(self._attempt, number, send, done)
            if not self._is_retry_scheduled:
                self._is_retry_scheduled = True
                self._retry_later(error, self._retry_on_time)

        try:
            send(waits=False, timeout_ns=NEVER, plain_timeout_ns=0, done=answered, is_unwatched=True)
        except errors.TauraftError as error:
            done(None, error)

    def _retry_on_time(self) -> None:
        self._is_retry_scheduled = False
        self.retry()
