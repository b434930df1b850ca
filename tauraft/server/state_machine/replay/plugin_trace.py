"""Tracks which third-party plugins have run, so that ``receipts`` can tell a plugin's own changes from its effects."""

from __future__ import annotations

from itertools import dropwhile

from tauraft.util.names import is_bundled


class PluginTrace:
    """The third-party plugins of one step of a log entry.

    A command belongs to the first of them that it calls, or to the one whose timer it is. Any other whose command it
    runs, in a transaction or with ``context.run``, has been *reached*. So has the first one, if it runs again after that.
    """

    def __init__(self) -> None:
        self.ran: set[str] = set()
        self.reached: set[str] = set()
        self.called: list[str] = []  # by the current command, in order
        self.since_timer: set[str] = set()  # those that have run since the last timer of one of them began
        self.lacking: set[str] = set()  # those that this timer has needed, but whose active version could not serve it

    def note_run(self, name: str) -> None:
        """Record that code of the plugin ``name`` has taken part in this step."""
        if not is_bundled(name):
            self.ran.add(name)
            self.since_timer.add(name)

    def note_timer(self, name: str) -> None:
        """Record that the next command belongs to a timer of the plugin ``name``."""
        if not is_bundled(name):
            self.called.append(name)
            self.since_timer.clear()
            self.lacking.clear()

    def end_command(self, has_succeeded: bool) -> None:
        self.ran.update(self.called)
        self.since_timer.update(self.called)
        if has_succeeded and len(self.called) > 1:
            self.reached.update(dropwhile(self.called[0].__eq__, self.called))
        self.called.clear()

    def clear(self) -> None:
        self.ran.clear()
        self.reached.clear()
