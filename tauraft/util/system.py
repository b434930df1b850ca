"""Holds the differences between Windows and the POSIX systems, Linux and macOS.

Windows runs clients, in-memory clusters and ``tauraft.testing``. The code for those takes from this module whatever
Windows lacks or does differently. The choice is made once, on import, and on POSIX the frequently called names are the
standard library's own functions.

Every other feature calls ``require_posix`` before it has any effect, and may then use POSIX freely. ``tests/windows``
checks both rules.
"""

from __future__ import annotations

import io
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

IS_POSIX: Final = sys.platform != "win32"
# SIGTERMs within this time count as one, because a wrapper such as `uv run` forwards one that the whole service got.
SAME_SIGTERM_S: Final = 1.0


def require_posix(what: str, instead: str, *, option: str = "") -> None:
    """On Windows, raise ``InvalidOption`` to refuse the feature ``what``. ``instead`` names the alternatives."""
    if not IS_POSIX:
        from tauraft.errors import InvalidOption

        raise InvalidOption(f"{what} is not available on Windows; {instead}", option=option)


def boot_clock_id(proc: str = "/proc") -> str:
    """Return a name that two processes share only if they read the same boot clock, or "" if the system has none.

    Time namespaces have the same boot id, but each adds its own offset to the clock.
    """
    try:
        name = Path(proc, "sys/kernel/random/boot_id").read_text()
        with suppress(FileNotFoundError):  # the kernel has no time namespaces
            name += Path(proc, "self/timens_offsets").read_text()
    except OSError:
        return ""
    return " ".join(name.split())


if sys.platform != "win32":
    import fcntl as fcntl
    import resource as resource

    O_NOFOLLOW: Final = os.O_NOFOLLOW
    # This clock keeps counting while the machine is suspended (SAFETY 17). On macOS, the monotonic clock is the closest.
    BOOT_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    boottime_ns = partial(time.clock_gettime_ns, BOOT_CLOCK)
    monotonic_ns = time.monotonic_ns
    yield_processor = os.sched_yield

    def restrict_to_owner(descriptor: int) -> None:
        """Remove the permissions of the group and of other users from an open file."""
        mode = os.fstat(descriptor).st_mode
        if mode & 0o077:
            os.fchmod(descriptor, mode & 0o700)

    def after_fork(in_child: Callable[[], object]) -> None:
        """Make Python call ``in_child`` in each child that it forks."""
        os.register_at_fork(after_in_child=in_child)

    def around_fork(before: Callable[[], object], after: Callable[[], object]) -> None:
        """Make Python call these functions in the parent, before and after each fork."""
        os.register_at_fork(before=before, after_in_parent=after)

    def c_library() -> Any:
        """Return this process's C library. Check with ``hasattr`` that it has a function before you call that."""
        import ctypes

        return ctypes.CDLL(None)

    def descriptor_limit() -> int:
        """Return how many files and sockets this process may have open."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return sys.maxsize if limit == resource.RLIM_INFINITY else limit

    def host_memory_bytes() -> Iterator[int]:
        """Yield the size of the host's memory, if it is known."""
        with suppress(ValueError, OSError):
            pages = os.sysconf("SC_PHYS_PAGES")
            if pages > 0:
                yield pages * os.sysconf("SC_PAGE_SIZE")

    def process_memory_bytes() -> Iterator[int]:
        """Yield the resource limits on this process's memory."""
        # Libraries and the allocator's arenas take much more address space than memory, so only half of the address
        # space limit (RLIMIT_AS) counts.
        for kind, divisor in ((resource.RLIMIT_DATA, 1), (resource.RLIMIT_AS, 2)):
            soft, _ = resource.getrlimit(kind)
            if soft != resource.RLIM_INFINITY and soft > 0:
                yield soft // divisor

    def sync_name(path: str) -> None:
        """Write the name of a new or renamed file to disk."""
        directory = os.open(os.path.dirname(os.path.abspath(path)), os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)

    def prepare_output() -> None:
        """Prepare stdout and stderr for the command line. On POSIX, the user's locale has chosen their encoding."""

else:
    fcntl = resource = None  # any module may import these, but may use them only after ``require_posix``

    O_NOFOLLOW: Final = 0
    # This is QueryPerformanceCounter, which counts sleep and hibernation (SAFETY 17). ``partial`` hides the clock from
    # freezegun, which replaces module attributes.
    boottime_ns = monotonic_ns = partial(time.perf_counter_ns)
    yield_processor = partial(time.sleep, 0)

    # This access control list inherits nothing. It admits the user, the system and the administrators, who can read any
    # file anyway. It also admits the file's owner, because a file server may know the user under another account.
    _PRIVATE_ACL: Final = "D:P(A;;FA;;;{user})(A;;FA;;;SY)(A;;FA;;;BA)(A;;FA;;;OW)"
    _SDDL_REVISION: Final = 1
    _READ_CONTROL_AND_WRITE_DAC: Final = 0x60000
    _SHARE_ALL: Final = 7
    _DACL_SECURITY_INFORMATION: Final = 4
    _INVALID_HANDLE: Final = -1
    _PROCESS_TOKEN: Final = -4  # what GetCurrentProcessToken returns
    _TOKEN_USER: Final = 1
    _TOKEN_USER_BYTES: Final = 128  # enough for the structure and the longest SID

    def restrict_to_owner(descriptor: int) -> None:
        """Replace the access control list that an open file has inherited from its folder.

        Raises ``OSError`` if that is forbidden, or the volume has no such lists.
        """
        import ctypes
        import msvcrt
        from ctypes import byref, c_ulong, c_void_p, c_wchar_p

        def check(has_succeeded: int) -> None:
            if not has_succeeded:
                raise ctypes.WinError(ctypes.get_last_error())

        original, process = c_void_p(msvcrt.get_osfhandle(descriptor)), c_void_p(_PROCESS_TOKEN)
        kernel, security = (ctypes.WinDLL(name, use_last_error=True) for name in ("kernel32", "advapi32"))
        kernel.ReOpenFile.restype = c_void_p
        with ExitStack() as stack:
            token, user, acl = ctypes.create_string_buffer(_TOKEN_USER_BYTES), c_wchar_p(), c_void_p()
            check(security.GetTokenInformation(process, _TOKEN_USER, token, len(token), byref(c_ulong())))
            check(security.ConvertSidToStringSidW(c_void_p.from_buffer(token), byref(user)))
            stack.callback(kernel.LocalFree, user)
            text = _PRIVATE_ACL.format(user=user.value)
            check(security.ConvertStringSecurityDescriptorToSecurityDescriptorW(text, _SDDL_REVISION, byref(acl), None))
            stack.callback(kernel.LocalFree, acl)
            # A handle that was opened for writing lacks the right to change the list.
            handle = c_void_p(kernel.ReOpenFile(original, _READ_CONTROL_AND_WRITE_DAC, _SHARE_ALL, 0))
            check(handle.value != c_void_p(_INVALID_HANDLE).value)
            stack.callback(kernel.CloseHandle, handle)
            check(security.SetKernelObjectSecurity(handle, _DACL_SECURITY_INFORMATION, acl))

    def after_fork(in_child: Callable[[], object]) -> None:
        """Do nothing, because processes cannot fork."""

    def around_fork(before: Callable[[], object], after: Callable[[], object]) -> None:
        """Do nothing, because processes cannot fork."""

    def c_library() -> Any:
        return None

    def descriptor_limit() -> int:
        return sys.maxsize  # sockets are handles, which have no configurable limit

    def host_memory_bytes() -> Iterator[int]:
        return iter(())

    def process_memory_bytes() -> Iterator[int]:
        return iter(())

    def sync_name(path: str) -> None:
        with open(path, "r+b") as file:  # Python cannot open a directory, so flush the file's own metadata
            os.fsync(file.fileno())

    def prepare_output() -> None:
        """Write UTF-8 to pipes and files, because the default code page cannot encode every name and value."""
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and not os.environ.get("PYTHONIOENCODING"):
                stream.reconfigure(encoding="utf-8", errors=stream.errors)
