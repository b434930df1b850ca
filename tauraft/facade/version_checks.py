"""Warns when the cluster runs an older version of a plugin than the program expects, and refuses too low a level.

A program expects the newest version that its node has loaded, and the version through whose class it creates a message.
An older version accepts every message that it shares with that one, so no error would show the difference. The replica
answers in ``version_standing``, and ``caller`` implements the waits of a start.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from tauraft.client.session import Session
from tauraft.errors import Refused, TauraftError
from tauraft.fsm.codecs.caller_types import Types
from tauraft.fsm.methods import named_versions
from tauraft.fsm.packing import unpack_bytes
from tauraft.limits import LOWEST_LEVEL, UPGRADE_STEP
from tauraft.protocol.calls import PLUGIN_VERSION, VersionStanding
from tauraft.util.logs import get_logger

SWITCH_WAIT_S: Final = 3.0  # This is enough for a small plugin, and leaves time within a supervisor's own timeout.
SWITCH_POLL_S: Final = 0.02
MIN_ANSWER_S: Final = 0.25  # The node gets this long to answer even after the wait, so that the warning is not lost.

_log: Final = get_logger("tauraft.plugins")


def standing_of(answer: Sequence[Any]) -> VersionStanding:
    return VersionStanding(*answer[: len(VersionStanding._fields)])  # A later release may add fields.


def refuse_low_level(namespace: str, standing: VersionStanding | None) -> None:
    """Raise ``Refused`` if a member of an earlier release serves at a level that this program cannot use (SAFETY 27).

    A member of this release reports no level while that is too low, because it serves nobody then.
    """
    if standing is not None and 0 < standing.active < LOWEST_LEVEL:
        raise Refused(
            "older-members",
            f"this program cannot use {namespace}, because its cluster is below level {LOWEST_LEVEL}. {UPGRADE_STEP}",
        )


def is_behind(standing: VersionStanding, expected: int) -> bool:
    """Return whether an older version than ``expected`` is active, although no member holds the plugin at it."""
    return 0 < standing.active < expected and not standing.is_held


class VersionChecks:
    """Checks each expected version once for a cluster object. ``post`` must lead to ``ask`` in the engine."""

    def __init__(self, post: Callable[[tuple[str, int]], object]) -> None:
        self._post = post
        self._checked: dict[str, int] = {}  # the highest version of each plugin

    def note_message(self, types: Types, payload: bytes) -> None:
        """Post each plugin and version that the message or its parts expect, for ``ask``. Call this before sending."""
        for one in list(types.values()):  # ``list`` copies in one step, while other threads may add types
            name, expected = one.name[0], named_versions.get(one.name, 1)
            if expected > self._checked.get(name, 1) and one.prefix in payload:
                self._checked[name] = expected
                self._post((name, expected))

    def ask(self, session: Session, namespace: str, name: str, expected: int, timeout_ns: int) -> None:
        """Ask the replica for the active version, without delaying the message. Call this in the engine."""

        def done(data: bytes | None, error: BaseException | None) -> None:
            if data is not None:
                self.report(namespace, name, expected, standing_of(unpack_bytes(data)))

        with suppress(TauraftError):  # The message itself fails with the same error.
            session.call(PLUGIN_VERSION, {"name": name}, timeout_ns=timeout_ns, done=done)

    def report(self, namespace: str, name: str, expected: int, standing: VersionStanding) -> None:
        """Log a warning if the plugin is behind, and record that ``expected`` needs no further check."""
        self._checked[name] = max(expected, self._checked.get(name, 1))
        if not is_behind(standing, expected):
            return
        advice = (
            "An upgrade is under way, and `tauraft status` shows its progress"
            if standing.is_switching
            else f"Every member must load version {expected}, with plugins= or from its package. If all do, "
            "`tauraft status` says why it is not active"
        )
        _log.warning(
            "%s: this program has version %d of %s, but the cluster still runs version %d, so calls can run the older "
            "code. %s", namespace, expected, name, standing.active, advice,
        )  # fmt: skip
