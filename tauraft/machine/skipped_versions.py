"""Decides whether a plugin may skip versions on its way to a new one (SAFETY 66).

A cluster normally activates each version in turn. It skips a version only if the members do not have it, or if its trial
has failed. The new version must then do the work of the skipped ones. A trial checks that by running the skipped
versions' ``upgrade`` methods on its copy, and comparing what they touch with what the new version touches.
"""

from __future__ import annotations

from typing import NamedTuple

from tauraft.fsm import FSM
from tauraft.machine.registry import Registry
from tauraft.machine.upgrades import UpgradeWork, migrations_from, why_not_after


class Skipped(NamedTuple):
    """A version that is skipped, and what its ``upgrade`` method does. ``work`` is None if it fails with ``error``."""

    fsm: type[FSM]
    work: UpgradeWork | None
    error: str = ""


def versions_between(old: type[FSM], new: type[FSM], registry: Registry) -> list[type[FSM]]:
    """Return the classes of the versions between ``old`` and ``new``, in order, as far as this process knows them.

    The result is empty if ``new`` declares how it migrates the rows of ``old`` itself.
    """
    if migrations_from(new, old):
        return []
    known = [base for base in reversed(new.__mro__) if issubclass(base, FSM)]
    known += [registry.class_of(name, version) for name, version, _ in registry.supported() if name == new.fsm_name]
    by_version = {fsm.version: fsm for fsm in known if old.version < fsm.version < new.version}
    return [by_version[version] for version in sorted(by_version)]


def may_replace(new: type[FSM], failed: type[FSM], old: type[FSM]) -> bool:
    """Return whether ``new`` is worth a trial after that of ``failed``, an earlier version, has failed."""
    return not why_not_after(new, old) and (bool(migrations_from(new, old)) or not failed._migrations)


def why_not_skip(skipped: Skipped, new: type[FSM], done: UpgradeWork, old_rows: dict[str, int]) -> str:
    """Return why ``new``, whose ``upgrade`` method has ``done`` its work, cannot do without a skipped version.

    ``old_rows`` has the number of rows in each table of the active version. Return an empty string if nothing is lost.
    """
    fsm, work, error = skipped
    relies = f"it relies on the upgrade to version {fsm.version}, which"
    cure = f"add {fsm.__name__} to the plugin's state machines"
    if fsm._migrations:
        return f"{relies} migrates {fsm._migrations[0].source}; {cure}"
    if work is not None:
        undone = sorted((work.written - done.written - set(new.drops)) & new.table_hints.keys())
        undone += ["timers"] if work.has_set_timers and not done.has_set_timers else []
        return f"{relies} changes {', '.join(undone)}; {cure}" if undone else ""
    is_unread = any(old_rows.get(table) and table not in (*done.read, *new.drops) for table in fsm.drops)
    builds_on = issubclass(new, fsm) or not (fsm.table_hints.keys() - old_rows.keys()).isdisjoint(new.table_hints)
    is_idle = "upgrade" in vars(fsm) and builds_on and not done.written and any(old_rows.values())
    return f"{relies} fails ({error})" if is_unread or is_idle else ""
