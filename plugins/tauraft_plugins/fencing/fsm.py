"""The state machine for ``CheckHold(token)``, which aborts its transaction unless the fencing token is still valid.

This state machine has no state. ``context.is_held`` asks every state machine that inherits from
``tauraft.fsm.holds.IssuesTokens``, bundled or not.
"""

from __future__ import annotations

from collections.abc import Iterator

from tauraft.errors import NotHolder
from tauraft.fsm import FSM, Context, QueryContext, answers, applies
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
from tauraft_primitives.fencing.messages import FENCING, CheckHold, HeldNames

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
                    t"the write was refused because fencing token {command.token} is no longer held; nothing changed"
                )
            )

    @answers(HeldNames)
    def held_names(self, query: HeldNames, context: QueryContext) -> tuple[str, ...]:
        return tuple(sorted({name for token in query.tokens for name in _names_held(token, context)}))


def _names_held(token: int, context: QueryContext) -> Iterator[str]:
    """Yield the name that ``token`` holds in a bundled plugin, or the empty string if that name cannot be known."""
    if token > context.revision or context.read(KeyValue).is_held(token) or context.read(Groups).is_held(token):
        yield ""
    read = context.read
    for names in (
        read(Locks).tokens,
        read(Semaphores).tokens,
        read(RwLocks).tokens,
        read(Elections).tokens,
        read(Once).tokens,
    ):
        if (name := names.get(token)) is not None:
            yield name
    for table in (context.read(Queues).claims, context.read(Partitions).tokens):
        if (key := table.get(token)) is not None:
            yield key[0]
    if (run := context.read(Cron).runs.get(token)) is not None:
        yield run.job
