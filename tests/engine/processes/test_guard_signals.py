"""Tests how the guard of a child process signals the child's process group."""

import os
import signal

from tauraft.engine.processes.guard import send_to_group


def test_a_group_that_cannot_be_signalled_still_counts_as_existing(monkeypatch):
    """macOS refuses to signal a group of zombies, and Linux a group of another user."""

    def refuse(group, number):
        raise PermissionError

    monkeypatch.setattr(os, "killpg", refuse)
    assert send_to_group(os.getpid(), signal.SIGTERM)
