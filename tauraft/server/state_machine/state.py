"""The replicated state of one namespace, which all members have in common after the same log entries.

``Machine`` creates one ``State``, and shares it with its parts. ``Runner`` changes it by running commands,
``EffectsWriter`` by writing a prepared entry, and ``Recording`` by undoing one. What a process only observes about the
state is in ``diagnostics.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.fsm import FSM
from tauraft.fsm.codecs.codec import INT_MAX
from tauraft.fsm.declarations.attributes import all_tables
from tauraft.fsm.tables import TableSet
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.sessions.places import Lines
from tauraft.server.state_machine.sessions.request_ledger import RequestLedger
from tauraft.server.state_machine.sessions.store import Sessions
from tauraft.server.state_machine.tables import Ending, System
from tauraft.server.state_machine.timers import Timers
from tauraft.server.state_machine.timers.firing import Backlogs
from tauraft.server.state_machine.timers.old_logs.present import Present
from tauraft.server.state_machine.upgrades.successor import Successor
from tauraft.util.names import SYSTEM

NO_QUOTA: Final = INT_MAX


class State:
    """Owns the tables, the sessions, the active plugins, the revision, the clocks and the cluster level.

    The ``Final`` attributes are never replaced, not even when a snapshot is loaded, so other objects may keep them.
    """

    __slots__ = ("backlogs", "fsms", "is_discarded", "level", "lines", "now_ns", "paused", "present", "quota_bytes",
                 "recordings", "requests", "revision", "sessions", "successor", "system", "tables", "timers",
                 "user_commands", "wall_ns")  # fmt: skip

    def __init__(self) -> None:
        self.tables: Final = TableSet()
        self.sessions: Final = Sessions()
        self.system: Final = System()
        self.add_tables(self.system)
        self.timers: Final = Timers(self.system)
        self.present: Final = Present(self.system, self.timers)
        self.backlogs: Final = Backlogs(self.system, self.timers)
        self.lines: Final = Lines(self.sessions, self.system)
        self.requests = RequestLedger()
        self.fsms: dict[str, FSM] = {}  # the active plugins, in the order of their activation
        self.revision = 0
        self.now_ns = 0
        self.wall_ns = 0  # the time of the last entry, which is behind ``present_ns`` during a catch-up
        self.level = levels.OLDEST  # the cluster level
        # The number of plugin commands executed, excluding declarations. 0 means that nothing was written (SAFETY 9).
        self.user_commands = 0
        self.quota_bytes = NO_QUOTA  # a cached copy of the size in ``system.quota``, because every command checks it
        self.paused = ""  # the plugin in ``system.migrations``, whose handlers must not run (SAFETY 64)
        self.successor: Successor | None = None  # the next version of the paused plugin, while its rows are converted
        # These two are not replicated. They say when the attributes above are not those of the last applied entry.
        self.is_discarded = False  # the rows were dropped to free memory for loading a snapshot
        self.recordings = 0  # the number of ``Recording`` objects whose changes have yet to be undone

    @property
    def present_ns(self) -> int:
        """The cluster's wall time, even while the entries' time is held back after a gap (SAFETY 106)."""
        return self.present.seen_by(SYSTEM, self.wall_ns)

    @property
    def data_ns(self) -> int:
        """The time of the last entry on the data clock (SAFETY 123)."""
        return self.now_ns + self.system.stopped_ns

    @property
    def has_data(self) -> bool:
        """Whether any user command has ever written to this cluster, or revoked an API token. Once true, it stays true."""
        return self.user_commands > 0

    @property
    def is_pristine(self) -> bool:
        """Whether this cluster is unused, so that its nodes may automatically leave it for another with the same name.

        A cluster is unused until something is written to it, or until it records an operator's choice of which cluster
        to keep (``tauraft heal``). See docs/internals/forming.md.
        """
        return not self.has_data and self.system.decisions.get(0) is None

    @property
    def ending(self) -> Ending | None:
        """The record of this cluster's dissolution into another cluster, or None if it has not dissolved.

        Once it is set, log entries have no effect (docs/internals/forming.md).
        """
        ending: Ending | None = self.system.endings.rows.get(0)
        return ending

    def counters(self) -> tuple[int, int, int, int, int]:
        """Return the replicated numbers that are not stored in rows."""
        return self.revision, self.now_ns, self.wall_ns, self.timers.order, self.user_commands

    def set_counters(self, counters: Sequence[int]) -> None:
        """Set the numbers that ``counters`` returns, and those that mirror system rows. Write the rows first."""
        self.revision, self.now_ns, self.wall_ns, self.timers.order, self.user_commands = counters
        quota, migrations = self.system.quotas.rows.get(0), self.system.migrations.rows
        self.quota_bytes = NO_QUOTA if quota is None else quota.size_bytes or NO_QUOTA
        self.paused = next(iter(migrations)) if migrations else ""
        if self.system.index_sizes.rows or self.tables.index_bytes:
            self.count_index_sizes()

    def count_index_sizes(self) -> None:
        """Make the quota count the logged sizes of the local indexes. Call this after those rows have changed."""
        tables, size_bytes = self.tables, sum(dict.values(self.system.index_sizes.rows))
        tables.size_bound += max(0, size_bytes - tables.index_bytes)
        tables.index_bytes = size_bytes

    def add_tables(self, fsm: FSM) -> None:
        for table in all_tables(fsm):
            self.tables.add(table)
