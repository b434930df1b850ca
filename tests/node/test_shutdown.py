"""Which process writes the final backup. Covers: SAFETY 56."""

from __future__ import annotations

import pytest

from tauraft.node.shutdown import FinalBackup, decide_final_backup


@pytest.mark.parametrize(
    ("on_close", "is_last", "has_left", "has_differed", "expected"),
    [
        ("stay", True, False, False, FinalBackup.DUE),
        ("stay", False, False, False, FinalBackup.DUE),
        ("stay", False, False, True, FinalBackup.UNSAFE),
        ("leave", True, False, False, FinalBackup.DUE),
        ("leave", True, False, True, FinalBackup.UNSAFE),
        ("leave", True, True, False, FinalBackup.HANDED_OVER),
        ("leave", True, True, True, FinalBackup.HANDED_OVER),
        ("leave", False, False, False, FinalBackup.HANDED_OVER),
        ("leave", False, False, True, FinalBackup.HANDED_OVER),
    ],
)
def test_a_final_backup_is_due_unless_it_is_handed_over_or_unsafe(
    on_close: str, is_last: bool, has_left: bool, has_differed: bool, expected: FinalBackup
) -> None:
    found = decide_final_backup(
        on_close=on_close, is_last_process=is_last, has_left=has_left, has_differed=has_differed
    )
    assert found is expected
