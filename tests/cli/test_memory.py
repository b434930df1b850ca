"""Tests that a standalone node returns freed memory to the operating system."""

from __future__ import annotations

import subprocess
import sys

import pytest

# The script allocates large blocks with small ones between them, as reading a log does. Freeing the large blocks leaves
# holes in the heap.
SCRIPT = """
import sys
from pathlib import Path

def resident_mib():
    return int(Path("/proc/self/statm").read_text().split()[1]) // 256

if sys.argv[1] == "as a node":
    from tauraft.cli.commands.up import give_back_freed_memory
    give_back_freed_memory()
bytes(30 << 20)
before, kept = resident_mib(), []
for number in range(20):
    large = b"x" * (5 << 20)
    kept.append((large, b"x" * (1_000 + number)))
kept = [small for _, small in kept]
del large
print(resident_mib() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="it is about glibc")
def test_a_node_returns_freed_startup_memory_to_the_system() -> None:
    grown = [
        int(subprocess.run([sys.executable, "-c", SCRIPT, how], capture_output=True, text=True, check=True).stdout)
        for how in ("as usual", "as a node")
    ]
    if grown[0] < 50:
        pytest.skip("this interpreter's heap happens to have no holes")
    assert grown[1] < 10
