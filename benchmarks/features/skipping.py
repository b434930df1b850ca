"""Times how fast a test skips idle hours if the application sets ``key_file``, and if it does not."""

from __future__ import annotations

import os
from pathlib import Path

from benchmarks.features.meter import Meter
from tauraft.testing import MemoryCluster


def of_tauraft(meter: Meter) -> None:
    key_file = Path("key").resolve()
    key_file.touch(mode=0o600)
    key_file.write_text(os.urandom(32).hex())
    os.environ["TAURAFT_KEY_FILE"] = str(key_file)
    of_peer(meter)


def of_peer(meter: Meter) -> None:
    with MemoryCluster() as cluster:
        cluster.cron("@hourly", name="bench")(lambda tick: None)
        meter.repeat("Test kit, skipping an hour with `key_file`", lambda: cluster.advance(3600), meter.size(24))
