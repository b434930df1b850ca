"""The state machine for ``CheckHold(token)``, which aborts its transaction unless the fencing token is still valid.

This state machine has no state. ``context.is_held`` asks every state machine that inherits from
``tauraft.fsm.holds.IssuesTokens``, bundled or not.
"""

from __future__ import annotations

from tauraft.errors import NotHolder
from tauraft.fsm import FSM, Context, applies
from tauraft.fsm.wording import worded
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.groups.fsm import Groups
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.partitions.fsm import Partitions
from tauraft_plugins.queues.fsm import Queues
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_plugins.semaphores.fsm import Semaphores
from tauraft_primitives.fencing.messages import FENCING, CheckHold

# Loading this plugin also loads these state machines, and clusters that were started without autoloading rely on that.
# The list does not affect which tokens are accepted, so do not add new state machines to it.
HOLDERS: tuple[type[FSM], ...] = (
    Locks,
    Semaphores,
    RwLocks,
    Queues,
    Elections,
    Groups,
    Partitions,
    Once,
    Cron,
    KeyValue,
)


class Fencing(FSM, name=FENCING, version=1, reads=HOLDERS):
    @applies(CheckHold, uses_reserve=True)
    def check_hold(self, command: CheckHold, context: Context) -> None:
        if not context.is_held(command.token):
            raise NotHolder(
                worded(
                    "the write was refused because fencing token {token} is no longer held; nothing changed",
                    token=command.token,
                )
            )
