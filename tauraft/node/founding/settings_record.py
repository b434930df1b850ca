"""Records in the user's state directory which ``tauraft.toml`` has moved a namespace out of its default directory.

An installed command that cron starts is nowhere near its project's file. It can learn of the file only from this record,
which is ``<state directory>/settings/<encoded namespace>``. The record is a hint: a node runs without it, and a record
whose file or data is gone counts for nothing.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import asdict

from tauraft.config.sources import settings_in
from tauraft.errors import DataDirectoryError
from tauraft.records import dataclass
from tauraft.storage.data_dir import encode_namespace, is_held, make_state_directory, state_directory
from tauraft.storage.file_system import RealFileSystem, read_whole, write_atomically
from tauraft.storage.member_record import has_member, load_member

_files = RealFileSystem()


@dataclass(frozen=True, slots=True)
class SettingsRecord:
    file: str
    data_dir: str
    replaces: str = ""  # the id of the cluster that lay stopped in the default directory when this node was new


def load(namespace: str) -> SettingsRecord | None:
    """Return the record of ``namespace``, if its file still sets ``data_dir`` and that directory still has a member."""
    with suppress(OSError, DataDirectoryError, TypeError, ValueError):
        record = SettingsRecord(**json.loads(read_whole(_files, _path(namespace))))
        if has_member(record.data_dir, namespace) and settings_in(record.file).get("data_dir"):
            return record
    return None


def save(namespace: str, file: str, data_dir: str, *, is_new: bool) -> None:
    """Record that ``file`` keeps ``namespace`` in ``data_dir``. ``is_new`` is true at that member's first start."""
    with suppress(OSError, DataDirectoryError):  # a service may have no home directory
        default = os.path.join(make_state_directory("pass data_dir="), encode_namespace(namespace))
        before, replaces = load(namespace), ""
        if is_new and not is_held(default):
            replaces = cluster_in(default, namespace)
        elif before is not None and before.data_dir == data_dir:
            replaces = before.replaces
        if (record := SettingsRecord(file, data_dir, replaces)) != before:
            _files.make_directory(os.path.dirname(_path(namespace)))
            write_atomically(_files, _path(namespace), json.dumps(asdict(record)).encode())


def cluster_in(data_dir: str, namespace: str) -> str:
    """Return the id of the cluster that ``data_dir`` belongs to, or "" if it has no usable member."""
    with suppress(OSError, DataDirectoryError):
        if (member := load_member(_files, os.path.join(data_dir, encode_namespace(namespace)))) is not None:
            return member.cluster_id.hex()
    return ""


def _path(namespace: str) -> str:
    return os.path.join(state_directory(), "settings", encode_namespace(namespace))
