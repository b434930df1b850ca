"""The standard ``date`` and ``datetime`` classes, even if this module is first imported while freezegun is active.

freezegun replaces both classes with subclasses. It does not restore them in the modules on its ignore list, so such a
module keeps the subclasses if it was imported while time was frozen. Schemas compare classes by identity, and decoded
rows must not depend on when a module was imported.
"""

from __future__ import annotations

import datetime as _module
from typing import TYPE_CHECKING, Any

__all__ = ["date", "datetime", "unpatched"]


def unpatched(hint: Any) -> Any:
    """Return the standard class if ``hint`` is freezegun's replacement for it, and otherwise ``hint`` itself."""
    return hint.__bases__[0] if isinstance(hint, type) and hint.__module__ == "freezegun.api" else hint


if TYPE_CHECKING:
    from datetime import date, datetime
else:
    date, datetime = unpatched(_module.date), unpatched(_module.datetime)
