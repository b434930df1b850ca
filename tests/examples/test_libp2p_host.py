"""examples/libp2p_host.py prints what the manual says."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, snippets
from tests.examples.conftest import EXAMPLES


@pytest.mark.slow
@pytest.mark.libp2p
def test_a_client_on_one_host_writes_to_the_member_on_the_other(tmp_path: Path) -> None:
    finished = subprocess.run(
        [sys.executable, EXAMPLES / "libp2p_host.py"],
        env={**os.environ, "TAURAFT_STATE_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert (finished.returncode, finished.stdout) == (0, snippets(DOCS / "integrations/libp2p.md", "text")[0].text), (
        finished.stderr
    )
