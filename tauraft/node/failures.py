"""Turns the exception that stopped a node or a namespace into the error that its users see."""

from __future__ import annotations

import os
import shlex

from tauraft.errors import DataDirectoryError, Shutdown, TauraftError
from tauraft.storage.log_store import StorageFailed, StorageFull
from tauraft.util.host_faults import is_transient


def only(error: BaseException) -> BaseException:
    """Return one error from a nursery's exception group, preferring a ``TauraftError``."""
    while isinstance(error, BaseExceptionGroup):
        ours, _ = error.split(TauraftError)
        error = (ours or error).exceptions[0]
    return error


def shown_error(error: BaseException) -> TauraftError:
    if isinstance(error, TauraftError):
        return error
    refused = error if isinstance(error, PermissionError) else error.__cause__
    if isinstance(refused, PermissionError):
        told: TauraftError = DataDirectoryError(
            f"{refused.filename} belongs to another user, so this node's user ({os.geteuid()}) cannot access it. "
            "Nothing is lost: make this user the owner of the whole data directory (chown -R) and start again",
            path=str(refused.filename or ""),
        )
    elif is_transient(error) or is_transient(error.__cause__):
        told = DataDirectoryError(
            f"the node's files are temporarily unusable, and nothing is lost: {error}. Check `ulimit -n`, "
            "`ulimit -u` and the free memory, and start again"
        )
    elif isinstance(error, OSError):
        told = DataDirectoryError(
            f"the disk failed ({os.strerror(error.errno) if error.errno else error}); acknowledged writes are safe: free some space "
            "or repair the disk, and start again",
            path=str(error.filename or ""),
        )
    elif isinstance(error, StorageFailed | StorageFull):
        told = DataDirectoryError(f"the disk failed: {error}")
    else:
        told = Shutdown(f"the replica stopped because of an internal error ({type(error).__name__}: {error})")
    told.__cause__ = error
    return told


def command_line(namespace: str, data_dir: str, *arguments: str) -> str:
    """Return the command that an error tells the user to run on a stopped node."""
    return shlex.join(["tauraft", "-n", namespace, "--data-dir", data_dir, *arguments])
