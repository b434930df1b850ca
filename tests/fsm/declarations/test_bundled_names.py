"""A plugin whose name begins with ``tauraft.`` counts as bundled, so a user's class gets a warning for that name."""

from __future__ import annotations

from types import new_class

import pytest

from tauraft.fsm import FSM


@pytest.mark.parametrize(
    ("name", "module", "warns"),
    [
        ("tauraft.billing", "shop.fsm", True),
        ("tauraft.billing", "tauraft_billing.fsm", True),
        ("tauraft_fans.billing", "shop.fsm", False),
        ("tauraft.billing", "tauraft_plugins.billing", False),
    ],
)
def test_only_a_users_plugin_with_a_bundled_name_gets_a_warning(
    caplog: pytest.LogCaptureFixture, name: str, module: str, warns: bool
) -> None:
    new_class("Billing", (FSM,), {"name": name}, lambda body: body.update(__module__=module))
    assert ("Billing is named 'tauraft.billing', so it counts as one of tauraft's own" in caplog.text) is warns
