"""Puts the label of a detached session into the commands that a gateway sends in that session.

A gateway describes its caller by the name of the caller's token, because only the replicated state knows the session's
label. The gateway must not look the label up: members of different versions would then send different commands for one
request, and a retry would be refused.
"""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

from tauraft.fsm import Message
from tauraft.types import Owner


def with_label(message: Any, caller: str, label: str) -> Message[Any] | None:
    """Return a copy of ``message`` that shows ``caller`` under ``label``, or None if there is nothing to change.

    ``caller`` is a peer id such as ``http:billing``, which the gateway describes as ``Owner(host="http",
    label="billing")``. The caller chooses the label freely, so the copy keeps the authenticated name in ``peer_id``.
    """
    host, _, name = caller.partition(":")
    if label == name:
        return None
    described, labelled = Owner(host=host, label=name), Owner(peer_id=caller, host=host, label=label)
    values = {field.name: getattr(message, field.name) for field in fields(message)}
    changes = {field: labelled for field, value in values.items() if type(value) is Owner and value == described}
    try:
        return replace(message, **changes) if changes else None
    except MemoryError:
        raise
    except BaseException:  # a check in the plugin's class refuses the label, as it does on every replica
        return None
