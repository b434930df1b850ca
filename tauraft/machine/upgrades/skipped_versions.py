"""Decides whether a plugin may skip versions on its way to a new one (SAFETY 66).

A cluster normally activates each version in turn. It skips a version only if the members do not have it, or if its trial
has failed. The new version must then do the work of the skipped ones. A trial checks that by running the skipped
versions' ``upgrade`` methods on its copy, and comparing what they touch with what the new version touches.
"""

from __future__ import annotations

from typing import NamedTuple

from tauraft.fsm import FSM
from tauraft.fsm.attributes import declared_migrations
from tauraft.fsm.checking.mistakes import NEVER_RUNS, mistakes_of
from tauraft.machine.registry import Registry
from tauraft.machine.upgrades.pending_work import lacking_handlers
from tauraft.machine.upgrades.rows import UpgradeWork, migrations_from, why_not_after


class Skipped(NamedTuple):
    """A version that is skipped, and what its ``upgrade`` method does, up to its ``error`` if it has one."""

    fsm: type[FSM]
    work: UpgradeWork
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


def may_replace(new: type[FSM], failed: type[FSM], old: type[FSM], *, may_pass_later: bool) -> bool:
    """Return whether ``new`` is worth a trial after that of ``failed``, an earlier version, has failed."""
    if may_pass_later and not lacking_handlers(new, old) < lacking_handlers(failed, old):
        return False
    return not why_not_after(new, old) and (bool(migrations_from(new, old)) or not declared_migrations(failed))


def why_not_skip(new: type[FSM], old: type[FSM], filled: set[str], done: UpgradeWork, skipped: list[Skipped]) -> str:
    """Return why ``new`` cannot follow ``old`` directly, or an empty string if nothing is lost.

    ``filled`` names the tables of ``old`` that have rows, and ``done`` is the work of the ``upgrade`` method of ``new``.
    """
    if new.version == old.version + 1 or migrations_from(new, old):
        return ""
    explicit = f"or declare with @migrates({old.__name__}, ...) what becomes of the rows"
    for fsm, work, error in skipped:
        relies = f"it relies on the upgrade to version {fsm.version}, which"
        cure = f"add {fsm.__name__} to the plugin's state machines"
        # Code that never runs leaves no work to compare.
        if mistakes := [NEVER_RUNS] if work.is_lazy else mistakes_of(fsm):
            return f"{relies} is refused: {mistakes[0]}"
        if declared_migrations(fsm):
            return f"{relies} migrates {declared_migrations(fsm)[0].source}; {cure}"
        undone = (work.written - done.written) & new.table_hints.keys() - set(new.drops)
        undone |= {"timers"} if work.has_set_timers and not done.has_set_timers else set()
        unread = {*work.read, *fsm.drops} & filled - {*done.read, *done.written}
        if error and (undone or unread or (filled and not done.written)):
            return f"{relies} fails ({error}); repair that version, {explicit}"
        if undone or (unread and work.written):
            return f"{relies} changes {', '.join(sorted(undone or work.written))}; {cure}"
    # The rows that ``drops`` allows to discard are those of the version before ``new``, which may have moved them.
    if dropped := sorted(filled.intersection(new.drops).difference(done.read)):
        return (
            f"it drops {', '.join(dropped)}, whose rows a version after {old.version} may have moved; add the versions in "
            f"between to the plugin's state machines, {explicit}"
        )
    return ""
