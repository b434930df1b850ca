"""Takes the file descriptors or the threads away from the test's own process."""

from __future__ import annotations

import os
import resource
import threading
from contextlib import contextmanager
from unittest import mock

# Descriptors below this number stay open for the whole run. A limit of 0 would make ``poll`` fail as well.
LASTING_DESCRIPTORS = 8


@contextmanager
def without_descriptors():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    os.close(first_free := os.open(os.devnull, os.O_RDONLY))
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(first_free, LASTING_DESCRIPTORS), before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def without_threads():
    return mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))
