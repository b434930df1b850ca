"""Lets a node in this process leave its log to be replayed, as a killed one does."""

from contextlib import contextmanager
from unittest.mock import AsyncMock, patch

from tauraft.node.shutdown import ShutdownSequence


@contextmanager
def without_closing_snapshots():
    with patch.object(ShutdownSequence, "take_closing_snapshot", AsyncMock()):
        yield
