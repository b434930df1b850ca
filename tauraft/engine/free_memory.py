"""Returns freed memory to the operating system."""

from __future__ import annotations

import ctypes


def return_free_memory() -> None:
    """Release the free pages that glibc's malloc retains. With another C library, do nothing.

    glibc keeps a heap for each thread, so what one thread's objects occupied is not reused for another's. This changes no
    setting of the process.
    """
    libc = ctypes.CDLL(None)
    if hasattr(libc, "malloc_trim"):
        libc.malloc_trim(0)
