"""Lets a node in this process leave its log to be replayed, as one does that is killed while its plugin is busy."""

from contextlib import contextmanager
from unittest.mock import AsyncMock, patch

from tauraft.node.replay.quiet_snapshots import QuietSnapshots
from tauraft.node.shutdown import ShutdownSequence


@contextmanager
def without_closing_snapshots():
    with without_quiet_snapshots(), killed_at_the_close():
        yield


def killed_at_the_close():
    return patch.object(ShutdownSequence, "take_closing_snapshot", AsyncMock())


def without_quiet_snapshots():
    return patch.object(QuietSnapshots, "note", lambda self, has_plugin_run: None)
