"""The files that record a data directory's cluster membership and whether its replica has halted (SAFETY 7, 14)."""

from __future__ import annotations

import os
from typing import Final

import msgpack

from tauraft.core import Member
from tauraft.errors import DataDirectoryError
from tauraft.records import dataclass
from tauraft.storage.data_dir import HALTED_FILE, encode_namespace
from tauraft.storage.file_system import FileSystem, read_checked, read_whole, write_atomically, write_checked

FORMAT: Final = 1
MEMBER_FILE: Final = "member"


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """The stored identity of a member: its peer id, its incarnation and its cluster (SAFETY 7, 14)."""

    peer_id: str
    incarnation: int
    cluster_id: bytes
    founders: tuple[Member, ...]  # the cluster's initial voters; never empty

    @property
    def me(self) -> Member:
        return Member(self.peer_id, self.incarnation)

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb(
            [FORMAT, self.peer_id, self.incarnation, self.cluster_id, [list(m) for m in self.founders]]
        )
        return packed

    @classmethod
    def decode(cls, data: bytes, path: str) -> MemberRecord:
        try:
            form, peer_id, incarnation, cluster_id, founders = msgpack.unpackb(data)
            if form != FORMAT:
                raise ValueError(f"expected member record format {FORMAT}, got {form}")
            return cls(peer_id, incarnation, cluster_id, tuple(Member(*pair) for pair in founders))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            refused = DataDirectoryError(
                f"{path} is not a member record that this version can read ({error}); nothing was touched. Use the "
                "version that wrote it, or another data directory"
            )
            refused.path = path
            raise refused from error


def read_record(files: FileSystem, path: str) -> bytes:
    """Read a checksummed record from a namespace's folder. Raise ``DataDirectoryError`` if it is damaged."""
    try:
        return read_checked(files, path)
    except ValueError as error:
        raise DataDirectoryError(
            f"{path} is damaged ({error}); nothing was touched. If other members of the cluster are running, move the "
            "namespace's folder away and start again, so that the node joins as a new member. Otherwise restore the "
            "file from a copy",
            path=path,
        ) from error


def load_member(files: FileSystem, directory: str) -> MemberRecord | None:
    """Load the member record from ``directory``, or return None if the node has not joined a cluster yet.

    Raise ``DataDirectoryError`` if the record is unreadable or the replica has halted permanently (SAFETY 14, 28).
    """
    if files.exists(f"{directory}/{HALTED_FILE}"):
        raise halted(read_whole(files, f"{directory}/{HALTED_FILE}").decode(errors="replace"))
    path = f"{directory}/{MEMBER_FILE}"
    return MemberRecord.decode(read_record(files, path), path) if files.exists(path) else None


def has_member(data_dir: str, namespace: str) -> bool:
    """Return whether ``data_dir`` has a member of ``namespace``, as far as this user may look."""
    return os.path.exists(os.path.join(data_dir, encode_namespace(namespace), MEMBER_FILE))


def save_member(files: FileSystem, directory: str, record: MemberRecord) -> None:
    """Durably write the member record.

    The record ties ``directory`` to one cluster. A node that starts with it never forms or joins a different cluster,
    even one with the same name.
    """
    write_checked(files, f"{directory}/{MEMBER_FILE}", record.encode())


def save_halted(files: FileSystem, directory: str, why: str) -> None:
    """Durably record why the replica halted. From then on, the replica in ``directory`` refuses to start."""
    write_atomically(files, f"{directory}/{HALTED_FILE}", why.encode())


def halted(why: str) -> DataDirectoryError:
    return DataDirectoryError(f"this replica has halted for good: {why}")
