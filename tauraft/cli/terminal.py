"""Decides which characters the command line may send to a terminal.

Stored text can contain control codes, for example if it is another program's output. A terminal would obey them, so they
are shown as escapes such as ``\\x1b``. Pipes and files get the text unchanged. JSON has escaped these codes already.
"""

from __future__ import annotations

import re
from typing import Final, TextIO

_CONTROL: Final = r"(?!\r\n)[\x00-\x08\x0b-\x1f\x7f-\x9f]"  # all control characters except tabs and line endings
_UNLESS_STYLE: Final = r"(?!\x1b\[[0-9;]*m)"


def escaped(text: str, stream: TextIO | None, *, keeps_styles: bool = False) -> str:
    """Escape the control codes in ``text`` if ``stream`` is a terminal. ``keeps_styles`` spares those of ``click.style``."""
    if not is_terminal(stream):
        return text
    return re.sub(_UNLESS_STYLE + _CONTROL if keeps_styles else _CONTROL, lambda code: repr(code[0])[1:-1], text)


def escaped_result(value: object, text: str | bytes, stream: TextIO | None) -> str | bytes:
    """Escape the ``text`` that describes a command's result if ``stream`` is a terminal.

    ``value`` is the result's data, as for ``--json``. A plugin's command may colour its text. The colours are taken for
    the command's own, and are kept, only if the data contains no escape character.
    """
    if not is_terminal(stream):
        return text
    if isinstance(text, bytes | bytearray):
        return escaped(text.decode(errors="backslashreplace"), stream).encode()
    text = "" if text is None else str(text)  # as ``click.echo`` does for a plugin that passes another type
    return escaped(text, stream, keeps_styles="\x1b" in text and r"\x1b" not in repr(value))


def is_terminal(stream: TextIO | None) -> bool:
    return stream is not None and stream.isatty()
