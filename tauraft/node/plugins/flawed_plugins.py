"""Checks for plugins whose declarations would lose data (``tauraft.fsm.declarations.flaws`` finds such declarations).

A flawed plugin version is refused, unless the cluster already runs it. In that case, only a warning is logged. To tell
the two cases apart, the check first waits until the replica has caught up.

A mistake (``fsm.declarations.mistakes``) is refused by the trial. A version can be active without having had that
check, so mistakes get a warning here.
"""

from __future__ import annotations

from tauraft.errors import InvalidOption
from tauraft.fsm.declarations.mistakes import mistakes_of
from tauraft.server.replica import Intake, Roster, confirm_read
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

_log = get_logger("tauraft.plugins")


async def check_flaws(roster: Roster, intake: Intake) -> None:
    """Raise ``InvalidOption`` if the plugin version that would be activated next could lose or misread data.

    If such a version is already active, only log a warning.
    """
    registry, machine = roster.machine.registry, roster.machine
    newest = {name: version for name, version, _ in registry.supported()}
    for name, version in newest.items():
        for mistake in () if is_bundled(name) else mistakes_of(registry.class_of(name, version)):
            machine.diagnostics.warn(
                f"{name} version {version}: {mistake}. If that version is active, correct it in a new one"
            )
    if not registry.flaws:
        return
    # Wait for a leader first. Otherwise the read would need a retry, and could finish after the node's start has
    # returned.
    await roster.has_heard_leader.wait()
    await confirm_read(intake)
    for (name, version), flaws in registry.flaws.items():
        active = machine.system.manifest.get(name)
        active_version = 0 if active is None else active.version
        if version == active_version:
            warning = f"{name} version {version} can lose or misread data; correct it in a new version. {flaws}"
            machine.diagnostics.warnings.append(warning)
            _log.warning("%s: %s", roster.namespace, warning)
        elif version == newest[name] > active_version and name not in machine.system.retired:
            raise InvalidOption(f"{name} version {version} cannot be used: {flaws}", option="plugins")
