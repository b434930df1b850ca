"""Imports, just after a node's start, the code that the node has left out of its start but may need later.

An import at first use could come days later. By then, another release may be installed in place of this one, and the
process would mix the two.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import trio

from tauraft.engine.worker_threads import run_in_thread
from tauraft.util.late_imports import import_ahead
from tauraft.util.logs import get_logger

BEGIN_AFTER_S: Final = 1.0  # the application's first calls do not share the interpreter with these imports
RETRY_AFTER_S: Final = 10.0
# A process with one of these modules finishes its imports before the start. uWSGI forks without notifying Python. A test
# may patch ``sys.modules`` or ``datetime``, which damages a module that is imported meanwhile. It may also compare the
# running threads with those after the start. A test runner counts too, because it may start a node before it imports a test.
UNSAFE_BESIDE: Final = ("uwsgi", "pytest", "unittest.mock", "freezegun")
_log: Final = get_logger("tauraft.node")


async def finish_imports(
    modules: Sequence[str], has_started: trio.Event, task_status: Any = trio.TASK_STATUS_IGNORED
) -> None:
    """Import ``modules`` shortly after ``has_started`` is set. A failure is logged once, and retried."""
    if any(name in sys.modules for name in UNSAFE_BESIDE):
        await _import_all(modules)
    task_status.started()
    await has_started.wait()
    await trio.sleep(BEGIN_AFTER_S)
    if failure := await _import_all(modules):
        _log.warning("%s; this node keeps trying, because it may need that module later", failure)
    while failure:
        await trio.sleep(RETRY_AFTER_S)
        failure = await _import_all(modules)


async def _import_all(modules: Sequence[str]) -> str:
    """Return a description of the first failure, or an empty string."""
    for module in modules:
        try:
            if module not in sys.modules:
                await run_in_thread(partial(import_ahead, module), abandon_on_cancel=True)
        except Exception as error:
            return f"cannot import {module} ({error!r})"
    return ""
