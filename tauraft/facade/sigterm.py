"""How SIGTERM leaves a ``with`` block, for ``signals=True``.

By itself Python ends at SIGTERM without leaving any block, and what the process held stays locked until its session's ttl is over. A guard has
a handler while the block lasts. ``AsyncSigtermGuard`` cancels the block, as only its own loop may. ``SigtermGuard``, the sync version, raises
``SystemExit`` in the main thread, wherever that is, as Ctrl-C raises ``KeyboardInterrupt``.

A second SIGTERM does what it did before the block: as a rule it ends the process at once.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from types import FrameType
from typing import Any

from tauraft import errors
from tauraft.engine import bridge


class _Handler:
    def __init__(self) -> None:
        self._has_come = False
        try:
            self._before = signal.signal(signal.SIGTERM, self._handle)
        except ValueError:
            raise errors.InvalidOption(
                "signals=True works in the main thread alone, where Python handles signals; nothing was started",
                option="signals",
            ) from None

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self._has_come = True
        self._restore()
        self._leave()

    def _restore(self) -> None:
        # None: the handler was not set from Python, and cannot be set again
        signal.signal(signal.SIGTERM, signal.SIG_DFL if self._before is None else self._before)

    def _leave(self) -> None:
        raise NotImplementedError


class AsyncSigtermGuard(_Handler):
    """Made where the block begins. ``ended`` must be called in the same task."""

    def __init__(self) -> None:
        import anyio

        self._scope: Any = anyio.CancelScope()
        self._cancel: Callable[[], object] = bridge.mailbox_here().caller_of(self._scope.cancel)
        super().__init__()
        self._scope.__enter__()

    def _leave(self) -> None:
        self._cancel()

    def ended(self, error: BaseException | None) -> bool:
        """The block has ended. Returns whether it did so because of SIGTERM, and the program is to end, too."""
        if not self._has_come:
            self._restore()
        swallowed = self._scope.__exit__(None if error is None else type(error), error, None)
        return self._has_come and (error is None or bool(swallowed))


class SigtermGuard(_Handler):
    """The sync version."""

    def _leave(self) -> None:
        raise SystemExit(0)

    def ended(self, error: BaseException | None) -> bool:
        if not self._has_come:
            self._restore()
        return False  # ``SystemExit`` goes on by itself
