"""How long a command waits for the node on this host."""

from __future__ import annotations

from pathlib import Path

import pytest

from tauraft import NoLeader
from tauraft.cli import target


def test_a_command_with_time_to_connect_waits_for_a_node_that_is_still_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`can-stop --wait` relies on this just after a restart."""
    monkeypatch.setattr(target, "DEFAULT_TIMEOUT_S", 0.1)
    absent = target.Target("/raft/none", data_dir=str(tmp_path))
    with pytest.raises(NoLeader, match=r"within 0\.3 s"), absent.client(stale=True, connect_s=0.3):
        pass
