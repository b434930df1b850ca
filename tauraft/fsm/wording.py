"""Builds the text of an error that may be stored as a command's answer.

Many texts have been reworded since tauraft 0.3.0, and a replay of its log needs the old ones. At that time, a text
counted towards its session's byte limit, which decides whether a later command runs. A handler could also catch an
error and store its text in a row. The old text must therefore be chosen where the error is made, and not only where it
is stored as an answer.

Only tauraft's own code needs this. A third-party plugin may change its texts at any time.
"""

from __future__ import annotations

from string.templatelib import Template, convert

from tauraft.fsm.legacy import BELOW_LEVEL_3


def worded(template: Template | str, /, **values: object) -> str:
    """Format a t-string, in the wording of tauraft 0.3.0 if an entry below cluster level 3 is being applied.

    A plain string has no earlier wording, and is formatted with ``values``.
    """
    if isinstance(template, str):
        return template.format(**values)
    if BELOW_LEVEL_3.get():
        from tauraft.fsm.earlier_wording import EARLIER

        return EARLIER["{}".join(template.strings)].format(*template.values)
    return "".join(
        part if isinstance(part, str) else format(convert(part.value, part.conversion), part.format_spec)
        for part in template
    )
