"""Builds the text of an error that may be stored as a command's answer.

Stored answers are part of the replicated state, so all members must produce the same text. Many texts have been
reworded since tauraft 0.3.0. ``worded`` therefore returns the old text until the whole cluster has been upgraded, that
is, until the cluster level is 3.

Only tauraft's own code needs this. A third-party plugin changes its texts with a new version of its state machine.
"""

from __future__ import annotations

from tauraft.fsm.legacy import BELOW_LEVEL_3


def worded(template: str, /, **values: object) -> str:
    """Format an error message, in the wording of tauraft 0.3.0 if the cluster may still have members that run 0.3.0.

    All members must store the same text. The current wording is therefore used only from cluster level 3 on. The level
    rises once all members have been upgraded (see ``server.state_machine.levels``).
    """
    if BELOW_LEVEL_3.get():
        from tauraft.fsm.earlier_wording import EARLIER

        template = EARLIER.get(template, template)
    return template.format(**values)
