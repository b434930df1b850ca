"""Detects that another process runs this node's identity on a copy of its data directory (SAFETY 7).

The files alone cannot tell a copy from a disk that has moved, and a moved disk must keep working. This module therefore
acts only on proof: a handshake with another running process that has the same identity. ``CopyCheck`` decides where to
look for such a process, and which of the two has to stop:

- A node whose directory was last used elsewhere first dials the addresses that it had there. If its identity answers,
  the node refuses to start.
- A starting node that finds itself listed in the cluster with other addresses dials those, and stops likewise.
- If the two processes meet in any other way, neither knows which has the newer data. Both then log an error and show a
  warning in their status. To bring such a meeting about, a node that has moved keeps dialling its old addresses.

The file ``last-run`` in the data directory has the kernel's boot id, the directory's device and inode, and then one
address per line. Nodes on a py-libp2p host or a plugin's transport are not checked.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from tauraft.errors import DataDirectoryError
from tauraft.storage.file_system import RealFileSystem, read_whole, write_atomically
from tauraft.storage.host_identity import boot_id
from tauraft.util.addresses import is_address, is_loopback, plain, split_address
from tauraft.util.host_faults import ShortageLog, is_transient
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.transport.libp2p.transport import Libp2pTransport

START_DELAY_S: Final = 0.5  # an old address may never answer, so a start waits only this long for it
FIRST_PAUSE_S: Final = 5.0
LONGEST_PAUSE_S: Final = 300.0  # shorter than the status keeps a warning
_FILE: Final = "last-run"
_files: Final = RealFileSystem()
_log = get_logger("tauraft.node")


class CopyCheck:
    """Looks for copies of the running node in ``data_dir``. ``warn`` adds a text to the node's status.

    A copy that was there first is reported by raising ``DataDirectoryError`` in ``nursery``, which ends the node.
    """

    def __init__(
        self, data_dir: str, transport: Libp2pTransport, nursery: trio.Nursery, warn: Callable[[str], object]
    ) -> None:
        self._data_dir, self._transport, self._nursery, self._warn = data_dir, transport, nursery, warn
        status = os.stat(data_dir)
        self._here = [boot_id(), f"{status.st_dev} {status.st_ino}"]
        self._record = _read(data_dir)
        self._logged_s = float("-inf")
        self._shortages = ShortageLog(_log, "record the node's addresses")
        transport.on_copy(self._met_copy)

    async def start(self) -> None:
        """Check the addresses at which the node last ran. Call this before the node acts as a member."""
        # If the directory has not moved, its file lock already proves that the previous process has exited.
        earlier = [] if self._record[:2] == self._here else self._record[2:]
        if self._record[:1] != self._here[:1]:  # loopback addresses belong to another machine or an earlier boot
            earlier = [address for address in earlier if not is_loopback(address)]
        if places := self._foreign(earlier):
            is_checked = trio.Event()
            self._nursery.start_soon(self._watch, places, is_checked)
            with trio.move_on_after(START_DELAY_S):
                await is_checked.wait()
        self.remember(self._transport.addresses)

    def remember(self, addresses: Iterable[str]) -> None:
        """Record the node's current addresses, so that a copy of the directory knows where to find the original."""
        self._write([*self._here, *addresses])

    async def listed_at(self, addresses: Iterable[str]) -> None:
        """Check the addresses that the leader has for this member. Call this only while the member is starting."""
        for place in await self._transport.find_copies(self._foreign(addresses)):
            self._nursery.start_soon(self._refuse, place)
            await trio.sleep_forever()

    async def _watch(self, places: list[str], is_checked: trio.Event) -> None:
        for place in await self._transport.find_copies(places):
            await self._refuse(place)
        is_checked.set()
        pause_s = FIRST_PAUSE_S
        while True:  # the original may only have been stopped or cut off
            await trio.sleep(pause_s)
            await self._transport.find_copies(places)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    def _foreign(self, addresses: Iterable[str]) -> list[str]:
        own = {split_address(address)[0] for address in self._transport.addresses}
        return sorted({split_address(address)[0] for address in addresses} - own)

    async def _refuse(self, place: str) -> None:
        self._write([self._here[0], "refused", place])  # the next start checks this address before it does anything
        raise DataDirectoryError(
            f"another process already runs the node of {self._data_dir}, at {plain(place)}, so one of the two data "
            "directories is a copy of the other. This node has stopped, because two processes must never share an "
            "identity. To add a member, start with an empty data directory. To move the member here, stop the other "
            "process for good and copy its data again",
            path=self._data_dir,
        )

    def _met_copy(self, host: str) -> None:
        text = (
            f"another process, on {host}, has the identity of the node in {self._data_dir}, so it runs on a copy of "
            "that data directory or on its original. Stop one of them and delete its directory: while both run, "
            "acknowledged writes can be lost"
        )
        self._warn(text)
        if trio.current_time() - self._logged_s > LONGEST_PAUSE_S:
            self._logged_s = trio.current_time()
            _log.error("%s", text)

    def _write(self, record: list[str]) -> None:
        if record != self._record:
            try:
                write_atomically(_files, os.path.join(self._data_dir, _FILE), "\n".join([*record, ""]).encode())
            except OSError as error:  # a full disk must not keep a member from voting
                if is_transient(error):
                    self._shortages.note(error)
                    return
                _log.warning("could not record the node's addresses in %s: %s", self._data_dir, error.strerror)
            self._record = record


def forget(data_dir: str) -> None:
    """Forget where the node last ran, so that its next start does not look for an original there."""
    with suppress(OSError):
        os.unlink(os.path.join(data_dir, _FILE))


def _read(data_dir: str) -> list[str]:
    """Return the lines of the record, without damaged addresses. A record that cannot be read counts as empty."""
    try:
        lines = read_whole(_files, os.path.join(data_dir, _FILE)).decode(errors="replace").splitlines()
    except OSError:
        return []
    return [*lines[:2], *filter(is_address, lines[2:])]
