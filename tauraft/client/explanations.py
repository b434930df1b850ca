"""Adds to a replica's error what only the caller's side knows or may see.

The replica's own text can be part of the replicated state, so it cannot depend on who has called.
"""

from __future__ import annotations

import re
from typing import Final

from tauraft import errors
from tauraft.client.waiters import error_of
from tauraft.protocol import ExplainedError, Link

# The text of ``Registry.decode``, in which "this process" is the replica's.
UNKNOWN_MESSAGE: Final = r"this process does not know the command or query (\S+); "
UNKNOWN_METHOD: Final = r"(\S+) has no command or query named (\S+); "  # the text of ``Admission.decode``


def explained_error(data: bytes, link: Link | None) -> errors.TauraftError:
    """Decode the error with which a command or query was answered over ``link``."""
    error = error_of(data)
    if isinstance(data, ExplainedError):
        errors.add_local_text(error, data.explanation)
    elif type(error) is errors.InvalidCommand and link is not None and (unknown := _unknown_in(str(error), link)):
        if link.is_local:
            who, cure = (
                "the node",
                "Check that its plugin is installed, or is in plugins= with its current class, on every member",
            )
        elif link.is_of_host:
            who = "the process that runs this host's node"
            cure = "If you have added or edited the plugin since that process started, stop or restart that process"
        else:
            who, cure = "the member", "Install the caller's release of the plugin on the members, and restart them"
        error.args = (f"{who} does not know the command or query {unknown}; nothing changed. {cure}",)
    return error


def _unknown_in(text: str, link: Link) -> str:
    """Return the PLUGIN/TAG that an error's text calls unknown, if the link allows better advice than the text has."""
    if found := re.match(UNKNOWN_MESSAGE, text):
        return found[1]
    if (found := re.match(UNKNOWN_METHOD, text)) and link.is_of_host and not link.is_local:
        return f"{found[1]}/{found[2]}"
    return ""
