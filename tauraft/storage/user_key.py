"""The default encryption key, used if no key is configured.

One user's nodes and clients on a host share it (SAFETY 43).

Any user on the host can connect to a loopback port. To keep other users from joining or eavesdropping, the first
process that needs a key writes 32 random bytes to ``<state directory>/key`` with mode 0600. The file is never replaced.
If it is removed, the nodes must be restarted.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from tauraft.errors import DataDirectoryError
from tauraft.storage.data_dir import check_private, make_state_directory
from tauraft.storage.file_system import RealFileSystem, write_atomically
from tauraft.util import system
from tauraft.util.host_faults import is_transient

KEY_BYTES: Final = 32


def user_key(environment: Mapping[str, str] = os.environ, *, entropy: Callable[[int], bytes] = os.urandom) -> bytes:
    """Return this user's default encryption key, creating it if necessary.

    Raise ``DataDirectoryError`` if other users can read or write the key file.
    """
    system.require_posix(
        "the user's default key",
        "start the members with a key from `tauraft key new`, and pass it as key_file= or --key-file",
        option="encryption_key",
    )
    root = make_state_directory("set key_file or encryption_key on this user's nodes and clients", environment)
    path = os.path.join(root, "key")
    with suppress(FileNotFoundError):
        return _read(path)
    files = RealFileSystem()
    temporary = f"{path}.{os.getpid()}.{entropy(4).hex()}"
    write_atomically(files, temporary, entropy(KEY_BYTES))
    with suppress(FileExistsError):  # several processes may start at once: the first link wins
        os.link(temporary, path)
    os.unlink(temporary)
    files.sync_directory(root)
    return _read(path)


def _read(path: str) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        raise
    except OSError as error:
        if is_transient(error):
            raise DataDirectoryError(
                f"{path} cannot be read now ({error.strerror}); nothing was started: try again", path=path
            ) from error
        raise _refused(path, f"cannot be read ({error.strerror})") from error
    with os.fdopen(descriptor, "rb") as file:
        status = os.fstat(descriptor)
        check_private(path, status)
        key = file.read(KEY_BYTES + 1) if stat.S_ISREG(status.st_mode) else b""
    if status.st_mode & 0o077:
        raise _refused(path, "is accessible to other users, so the key is no longer secret")
    if len(key) != KEY_BYTES:
        raise _refused(path, f"is not a valid key: expected a regular file of {KEY_BYTES} bytes")
    return key


def _refused(path: str, why: str) -> DataDirectoryError:
    return DataDirectoryError(
        f"{path} {why}; nothing was started. Remove the file and restart this user's nodes on this host, or set "
        "key_file or encryption_key on all of them",
        path=path,
    )
