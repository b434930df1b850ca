"""Closes cluster objects on process exits for which Python's ``atexit`` runs too late or not at all.

Worker processes forked by ``multiprocessing`` or Celery exit through ``os._exit``. That would cut off their work in
progress, so a cron job could run twice although no process was killed. Each of these libraries has its own exit hook,
which this module uses.

uWSGI shuts Python down from a C ``atexit`` handler, and such handlers run in reverse order of registration. If OpenSSL
registered its handler after uWSGI's, OpenSSL is cleaned up before Python's ``atexit`` runs. Signing or hashing anything
after that causes a segmentation fault. This happens with uWSGI 2.0.21. With 2.0.31, it happens only if OpenSSL is first
used after the application was loaded.

This module therefore registers its own C handler after OpenSSL's, so that the cluster objects close first. If Python
shuts down before that handler runs, the handler is cancelled, because calling into a finalized interpreter would crash
too.
"""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable
from typing import Any, Final

_PR_SET_PDEATHSIG: Final = 1
_heeded_in = 0
_kept: list[Any] = []  # keeps the ctypes callbacks alive, because C holds no reference to them


def close_at_worker_exit(close: Callable[[], object]) -> None:
    """Arrange for ``close`` to run when this process exits as a multiprocessing, Celery or uWSGI worker.

    Call this once there is something to close.
    """
    global _heeded_in
    if _heeded_in == os.getpid():
        return
    _heeded_in = os.getpid()
    processes = sys.modules.get("multiprocessing.process")
    if processes is not None and processes.parent_process() is not None:
        from multiprocessing.util import Finalize

        Finalize(None, close, exitpriority=0)
    signals = sys.modules.get("celery.signals")
    if signals is not None:  # Celery sends this signal only in its pool processes
        signals.worker_process_shutdown.connect(
            lambda **signal: _close_in_celery_child(close), weak=False, dispatch_uid="tauraft"
        )
    if "uwsgi" in sys.modules:  # this module exists only inside uWSGI
        _before_openssl_ends(close)


def _close_in_celery_child(close: Callable[[], object]) -> None:
    """Call ``close`` in a process of Celery's pool that is exiting, and keep Linux from killing the process meanwhile.

    Celery sets ``PR_SET_PDEATHSIG``, so that Linux kills a pool process when the thread that forked it ends. With some
    brokers, that can be a supervisor thread which ends as soon as a warm shutdown begins. The process would then be
    killed during ``close``, so this function clears the setting.

    This cannot leave an orphan behind, because the process is already exiting and ``close`` has a timeout.
    """
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(0))
    close()


def _before_openssl_ends(close: Callable[[], object]) -> None:
    import ctypes
    import hashlib

    hashlib.sha256(b"").digest()  # makes OpenSSL register its own exit handler first
    process = os.getpid()
    call = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: close() if os.getpid() == process else None)
    try:
        libc = ctypes.CDLL(None)
        register, run_and_withdraw = libc.__cxa_atexit, libc.__cxa_finalize
    except AttributeError:
        return  # this C library has no such functions
    # Identifies the handlers when they are cancelled; any unique address works.
    owner = ctypes.cast(call, ctypes.c_void_p)
    register(call, None, owner)
    _kept.append(call)
    atexit.register(run_and_withdraw, owner)
