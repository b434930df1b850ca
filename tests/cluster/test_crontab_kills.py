"""A short run of ``crontab_kills``."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.cluster.crontab_kills import play


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets the guard reach daemons")
def test_three_hosts_run_each_tick_once_and_leave_no_child_while_they_are_killed(tmp_path: Path) -> None:
    assert play(tmp_path, kills=2, seed=1)["descendants of killed processes"] > 0
