"""Gathers the evidence about a node's surroundings, acts on it, and leaves evidence for the nodes that start later.

``Participant`` uses one ``FoundingCheck`` each time that it takes part in a cluster. A node in memory has no data that a
second cluster could contradict later, so nothing is checked for it. Only a node that is about to found a cluster alone
pays for the search. One that would found it with others looks only for its own data that was set aside.
"""

from __future__ import annotations

import os
import re
import shutil
import socket
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from tauraft.config import ClusterOptions
from tauraft.config.sources import FILE, file_that_sets_data_dir, unread_file
from tauraft.discovery.discovery import Discoverer
from tauraft.discovery.local_host import LocalHostDiscoverer
from tauraft.errors import DataDirectoryError
from tauraft.node.founding import other_homes, settings_record
from tauraft.node.founding.evidence import (
    Evidence,
    Intent,
    MissedFile,
    missed_settings,
    why_not_empty,
    why_refused,
    why_waiting,
)
from tauraft.storage import pod_disk
from tauraft.storage.data_dir import encode_namespace, folders_set_aside, is_held, refusal_file
from tauraft.storage.file_system import RealFileSystem, write_atomically
from tauraft.storage.member_record import MEMBER_FILE
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.node.host_interface import NamespaceHost

POLL_S: Final = 0.5
MAX_ANNOUNCED: Final = 16  # each announcement costs a descriptor, and a node may have a thousand namespaces
_log = get_logger("tauraft.node")
_announcements: set[socket.socket] = set()


class FoundingCheck:
    def __init__(self, node: NamespaceHost, options: ClusterOptions, discoverers: Sequence[Discoverer]) -> None:
        self._node, self._options, self._discoverers = node, options, discoverers
        self._namespace, self._intent = options.namespace, Intent.of(options, os.environ)
        self._announcement: socket.socket | None = None
        self._refusal, self._has_objected = "", False
        if not node.is_in_memory:
            with suppress(OSError):
                os.unlink(refusal_file(node.data_dir, self._namespace))

    def before_founding(self, *, restores: bool) -> None:
        """Raise ``DataDirectoryError`` if founding a cluster alone would be an accident.

        ``restores`` says that the cluster would begin with a backup, and so with tokens above all earlier ones.
        """
        if self._node.is_in_memory or self._options.force_bootstrap:
            return
        self._announce()  # this comes first, so that at least one of two nodes that start together sees the other
        if reason := why_refused(self._gather(restores)):
            self._refusal = f"no cluster was formed: {reason}"
            _log.error("%s: %s", self._namespace, self._refusal)
            raise DataDirectoryError(self._refusal, path=self._node.data_dir)

    def why_only_joining(self, *, restores: bool) -> str:
        """Return why this node must not found a cluster together with others, or "" if it may."""
        folder = "" if self._node.is_in_memory else self._set_aside(restores)
        self._has_objected = bool(folder)  # once the node may vote, a genesis may name its incarnation
        return folder and why_not_empty(folder, self._node.data_dir, waits=True)

    async def before_resuming(self, waiting: Callable[[str], object]) -> None:
        """Wait while the node of a settings file runs in place of this one's older cluster in the default directory."""
        options = self._options
        if self._node.is_in_memory or options.listen or options.peers or options.node().is_on_mesh:
            return  # other hosts may need this member
        if (record := self._missed_record()) is None or not record.replaces:
            return
        own, other = (
            settings_record.cluster_in(one, self._namespace) for one in (self._node.data_dir, record.data_dir)
        )
        if own == record.replaces != other and is_held(record.data_dir):
            reason = why_waiting(self._namespace, self._node.data_dir, record.file)
            _log.warning("%s: %s", self._namespace, reason)
            waiting(reason)
            while is_held(record.data_dir):
                await trio.sleep(POLL_S)
            waiting("")

    def note_member(self, *, is_new: bool) -> None:
        """Let later nodes find this member, and warn if its disk will not last."""
        node = self._node
        if node.is_in_memory:
            return
        self._announce()
        if not self._intent.is_test and (file := file_that_sets_data_dir(node.data_dir)):
            settings_record.save(self._namespace, file, node.data_dir, is_new=is_new)
        if self._options.on_close == "stay" or not self._intent.has_backups:
            self._warn_of_disk(is_new)

    def close(self) -> None:
        """Withdraw the announcement, and record a refusal for `tauraft status`. Call this when formation has closed."""
        if self._announcement is not None:
            _announcements.discard(self._announcement)
            self._announcement.close()
        with suppress(OSError):
            if self._refusal or self._has_objected:
                _remove_if_unused(os.path.join(self._node.data_dir, encode_namespace(self._namespace)))
            if self._refusal:
                path = refusal_file(self._node.data_dir, self._namespace)
                write_atomically(RealFileSystem(), path, self._refusal.encode(errors="replace"))

    def _gather(self, restores: bool) -> Evidence:
        namespace, data_dir, intent = self._namespace, self._node.data_dir, self._intent
        is_scratch = intent.chose_data_dir and _is_temporary(data_dir)
        return Evidence(
            namespace,
            data_dir,
            intent,
            set_aside=self._set_aside(restores),
            missed_file=self._missed_file() if intent.is_open and not is_scratch else None,
            ends_with_pod=self._node.ends_with_pod and not _is_temporary(data_dir),
            has_unreachable_neighbor=any(
                isinstance(one, LocalHostDiscoverer) and one.has_unreachable_neighbor() for one in self._discoverers
            ),
            other_home=other_homes.other_directory(namespace) if intent.depends_on_home else "",
            other_process=other_homes.other_process(namespace, data_dir) if intent.depends_on_home else None,
        )

    def _set_aside(self, restores: bool) -> str:
        """Return a folder with this node's earlier data, whose tokens the new cluster would repeat, or ""."""
        # A disposable replica sets its data aside by itself, and the backup folder then decides what it may found.
        if restores or self._options.disposable:
            return ""
        earlier = folders_set_aside(self._node.data_dir, self._namespace)
        return next((folder for folder in earlier if os.path.exists(os.path.join(folder, MEMBER_FILE))), "")

    def _missed_file(self) -> MissedFile | None:
        path, settings = unread_file()
        if missed := missed_settings(self._options, settings):
            return MissedFile(path, missed)
        record = self._missed_record()
        return None if record is None else MissedFile(record.file, ("data_dir",))

    def _missed_record(self) -> settings_record.SettingsRecord | None:
        """Return the record of a settings file, if this process has neither a file nor a ``data_dir`` of its own."""
        if not self._intent.is_open or self._intent.chose_data_dir or os.path.exists(FILE):
            return None
        return settings_record.load(self._namespace)

    def _announce(self) -> None:
        intent, data_dir = self._intent, self._node.data_dir
        if self._announcement is not None or not intent.is_meant_to_last or len(_announcements) >= MAX_ANNOUNCED:
            return
        if (intent.chose_data_dir or intent.chose_state_directory) and _is_temporary(data_dir):
            return  # a test of any framework, which must not keep the application from starting
        if (announcement := other_homes.announce(self._namespace, data_dir)) is not None:
            self._announcement = announcement
            _announcements.add(announcement)

    def _warn_of_disk(self, is_new: bool) -> None:
        data_dir = self._node.data_dir
        if self._node.ends_with_pod:
            _log.warning(
                "%s: %s is deleted together with this pod or container, so a deployment can stop the cluster or lose "
                "its data; put it on a persistent volume, or set disposable=True",
                self._namespace,
                data_dir,
            )
        elif (
            is_new
            and self._intent.is_meant_to_last
            and pod_disk.ends_with_container(data_dir)
            and not _is_temporary(data_dir)
        ):
            # Nothing tells a first try in `docker run python` from a service, so this is no reason to refuse.
            _log.warning(
                "%s: %s is deleted when this container is removed. That is fine for a trial, but a service needs it on "
                "a volume, or its next container loses the data and repeats the fencing tokens",
                self._namespace,
                data_dir,
            )


def _is_temporary(data_dir: str) -> bool:
    """Return whether ``data_dir`` is in a directory that ``tempfile`` has named, which no later run could find anyway."""
    found = re.match(r"(.*?)/tmp[a-z0-9_]{8}(/|$)", data_dir)
    with suppress(FileNotFoundError):  # no directory for temporary files is writable
        return found is not None and found[1] == tempfile.gettempdir()
    return False


def _remove_if_unused(folder: str) -> None:
    """Remove a namespace's folder if the node has promised nothing in it, so that `tauraft restore` finds none."""
    if all(name == "incarnation" for _, _, names in os.walk(folder) for name in names):
        shutil.rmtree(folder)
