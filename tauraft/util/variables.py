"""Keeps a comment in an environment file from becoming part of a path or a URL.

Shells and Compose drop the comment in ``NAME=/data  # the volume``, but ``docker run --env-file`` and systemd keep it.
Such a value is refused, and not shortened, for two reasons. The "#" may belong to the name, as in ``/srv/Team #2``. And
the data may already be under the name with the comment, so that the shorter name would begin an empty cluster.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from functools import cache
from typing import Final

from tauraft.errors import InvalidOption
from tauraft.util.logs import get_logger
from tauraft.util.user_input import clean

_COMMENT: Final = re.compile(r"(?:^|\s+)#")
_LOCAL_SCHEME: Final = re.compile("^(file|local)://")
_log: Final = get_logger("tauraft.config")


def refuse_comment(text: str, option: str, *, is_place: bool, environment: Mapping[str, str] = os.environ) -> None:
    """Raise ``InvalidOption`` if ``text`` is the value of a variable, and has a comment outside of quotes.

    Any variable counts, because programs and scripts pass their own on as arguments. If ``is_place``, ``text`` is a path
    or a URL. A path is accepted if the file or directory with the "#" in its name exists.
    """
    value = clean(text)
    if _is_quoted(text) or not _COMMENT.search(value):
        return
    variables = [name for name, its_text in environment.items() if its_text == text]
    if not variables:
        return
    variable = max(variables, key=lambda name: name.startswith("TAURAFT_"))
    if is_place and _names_existing_path(variable, value):
        return
    # The value is not quoted, because it may have a secret.
    message = f'{variable} seems to have a comment, which begins with "#"; move the comment to its own line'
    if is_place:
        message += f'. If the "#" belongs to the name, or data is already stored under it, {_quoting_advice(variable)}'
        if "://" not in _LOCAL_SCHEME.sub("", value):
            message += ", or create the directory or file that has it in its name"
    raise InvalidOption(message, option=option)


def without_comment(text: str) -> str:
    """Return a variable's free text without its comment. A "#" that no space follows stays, as in ``worker #3``."""
    return clean(text if _is_quoted(text) else re.sub(r"(?:^|\s)#(?:\s.*)?$", "", text, flags=re.DOTALL))


def _quoting_advice(variable: str) -> str:
    return (
        f"put quotes inside the value (a shell, Compose and systemd remove the outer pair, so they need two, as in "
        f"{variable}='\"...\"')"
    )


def _is_quoted(text: str) -> bool:
    return text.lstrip().startswith(('"', "'")) and clean(text)[:1] != text.lstrip()[:1]


def _names_existing_path(variable: str, value: str) -> bool:
    """Return whether the part of a path that has the "#" exists, and warn if its name looks like an accident."""
    path = os.path.expanduser(_LOCAL_SCHEME.sub("", value))
    comment = _COMMENT.search(path)
    assert comment is not None
    before, name_end = path[: comment.start()], re.split(r"[/\\]", path[comment.end() :])[0]
    if not os.path.exists(path[: comment.end()] + name_end):
        return False
    if name_end[:1].isspace() or os.path.exists(before):
        _warn_of_comment(variable, os.path.abspath(path))
    return True


@cache  # options are gathered several times in one process
def _warn_of_comment(variable: str, path: str) -> None:
    _log.warning(
        "%s seems to have a comment, but %r exists, so tauraft keeps using it. It may be outside your volume. Stop "
        "this node and move the contents to the intended place before you remove the comment, or the node will begin "
        "without them. If the name is intended, %s",
        variable,
        path,
        _quoting_advice(variable),
    )
