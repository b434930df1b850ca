"""Builds the text of an error that may be stored as a command's answer.

Stored answers are part of the replicated state, so a replay of a log must produce the same text. Many texts have been
reworded since tauraft 0.3.0. ``worded`` therefore returns the old text for the entries below cluster level 3.

Only tauraft's own code needs this. A third-party plugin may change its texts at any time.
"""

from __future__ import annotations

from tauraft.fsm.legacy import BELOW_LEVEL_3


def worded(template: str, /, **values: object) -> str:
    """Format an error message, in the wording of tauraft 0.3.0 if an entry below cluster level 3 is being applied."""
    if BELOW_LEVEL_3.get():
        from tauraft.fsm.earlier_wording import EARLIER

        template = EARLIER.get(template, template)
    return template.format(**values)
