"""The ends of a process that Python's ``atexit`` does not hear of, or too late.

Processes that a pool or ``multiprocessing`` has forked end by ``os._exit``, and what they began was cut off: a cron function ran twice, though nobody
was killed. Each of these has a hook of its own.

uWSGI calls C's ``exit``. There OpenSSL cleans up before Python's ``atexit`` has its turn, and whatever is signed or hashed after that ends the process by
a segmentation fault. C calls first what was registered last.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any, Final

_PR_SET_PDEATHSIG: Final = 1
_heeded_in = 0
_kept: list[Any] = []  # C calls it, and does not keep it


def heed_ends(close: Callable[[], object]) -> None:
    """If this process ends in such a way, ``close`` is called before. Call it when there is something to close."""
    global _heeded_in
    if _heeded_in == os.getpid():
        return
    _heeded_in = os.getpid()
    processes = sys.modules.get("multiprocessing.process")
    if processes is not None and processes.parent_process() is not None:
        from multiprocessing.util import Finalize

        Finalize(None, close, exitpriority=0)
    signals = sys.modules.get("celery.signals")
    if signals is not None:  # sent in the processes of Celery's pool alone
        signals.worker_process_shutdown.connect(
            lambda **signal: _close_in_celery_child(close), weak=False, dispatch_uid="tauraft"
        )
    if "uwsgi" in sys.modules:  # only uWSGI itself has this module
        _before_openssl_ends(close)


def _close_in_celery_child(close: Callable[[], object]) -> None:
    """Call ``close`` in a process of Celery's pool that is exiting, and keep Linux from killing the process meanwhile.

    Celery asks Linux to send SIGKILL to such a process when its parent dies. Linux takes the parent to be the thread
    that forked it. With some brokers, replacement processes are forked by a supervisor thread, which ends at the
    beginning of a warm shutdown. Cancelling the request cannot leave an orphan behind, because this process is already
    exiting and ``close`` has a timeout.
    """
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(0))
    close()


def _before_openssl_ends(close: Callable[[], object]) -> None:
    import ctypes
    import hashlib

    hashlib.sha256(b"").digest()  # now OpenSSL has registered its own
    process = os.getpid()
    call = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: close() if os.getpid() == process else None)
    try:
        ctypes.CDLL(None).__cxa_atexit(call, None, None)
    except AttributeError:
        return  # another C library than Linux's
    _kept.append(call)
