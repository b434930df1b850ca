"""Remembers which releases of a plugin have led, so that an older leader knows what a session may hold (SAFETY 115).

A release with a ``@session_ended`` handler may record a hold in any of its tables and fields. These form its *reach*, a
bit mask over the stored features (``upgrades.features``), whose lowest bit stands for the handler itself. The table
``System.past_leaders`` has the reaches that no later leader has covered. ``notifications`` keeps the calls.

The results depend on this process's code, so they may change the state only while the leader prepares an entry.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from tauraft.fsm import FSM
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.upgrades.features import table_features_of

LEADS: Final = 0  # in place of the revision at which a release has stopped leading


def note_leader(runner: Runner, third_party: Iterable[FSM]) -> None:
    """Record that this process's releases have prepared an entry."""
    table = runner.state.system.past_leaders
    for fsm in third_party:
        name, own = fsm.fsm_name, _reach_of(runner, fsm)
        own_key = name, _to_bytes(own)
        if table.rows.get(own_key) == LEADS or not (own or table.rows):
            continue
        for key, until in list(table.under(name)):
            if not int.from_bytes(key[1]) & ~own:
                runner.in_own_scope(partial(table.pop, key))
            elif until == LEADS:
                runner.in_own_scope(partial(table.__setitem__, key, runner.state.revision))
        if own:
            runner.in_own_scope(partial(table.__setitem__, own_key, LEADS))


def beyond_reach(runner: Runner, fsm: FSM, session_id: int) -> bytes:
    """Return what this release lacks of those that have led while the session was open, or no bytes."""
    reach = 0
    for (_, mask), until in runner.state.system.past_leaders.under(fsm.fsm_name):
        if until == LEADS or session_id <= until:  # a session's id is the revision at which it was opened
            reach |= int.from_bytes(mask)
    return _to_bytes(reach and reach & ~_reach_of(runner, fsm))


def reaches_any(runner: Runner, fsm: FSM, lacking: bytes) -> bool:
    """Return whether this release has any part of an earlier result of ``beyond_reach``."""
    return bool(_reach_of(runner, fsm) & int.from_bytes(lacking))


def _reach_of(runner: Runner, fsm: FSM) -> int:
    if not fsm.session_ended_handlers():
        return 0
    stored = runner.state.system.schemas.rows.get(fsm.fsm_name)
    listed = b"" if stored is None else stored.features
    return table_features_of(listed, runner.registry.release_schema(fsm.fsm_name, fsm.version)) << 1 | 1


def _to_bytes(mask: int) -> bytes:
    return mask.to_bytes((mask.bit_length() + 7) // 8)
