"""How others reach a node, remembered in its data directory, so that nobody takes it off the network by leaving something out.

A program with ``tauraft.Cluster`` runs the node as soon as ``tauraft up`` on the same directory ends. If it were given neither ``listen`` nor
the key, the node would go on on loopback alone, and members on other hosts would lose it. ``refuse_to_hide`` refuses such a program when it
starts. A program that gives ``listen`` has said where the node is to be reached, so that is never refused: ``127.0.0.1:0`` is how an operator takes a
node off the network on purpose.

The file has an address in each line, and ``with a key`` if there was one. There is none as long as a node was only given defaults.
"""

from __future__ import annotations

import os
from typing import Final

from tauraft.addresses import is_loopback, plain
from tauraft.config import NodeOptions
from tauraft.errors import DataDirectoryError
from tauraft.logs import get_logger
from tauraft.records import dataclass
from tauraft.storage.file_system import RealFileSystem, read_whole, write_atomically

_FILE: Final = "reached-at"
_WITH_A_KEY: Final = "with a key"
_files: Final = RealFileSystem()
_log = get_logger("tauraft.node")


@dataclass(frozen=True, slots=True)
class Reach:
    """``listen`` as it was given, and whether there was a key that other nodes know."""

    listen: tuple[str, ...] = ()
    has_key: bool = False

    @classmethod
    def by(cls, options: NodeOptions) -> Reach:
        return cls(options.listen, bool(options.encryption_key or options.join_token))


def remember(data_dir: str, options: NodeOptions) -> None:
    """This process runs the node now, and listens."""
    reach = Reach.by(options)
    if reach == _remembered(data_dir):
        return
    lines = [*reach.listen, *[_WITH_A_KEY] * reach.has_key]
    try:
        write_atomically(_files, os.path.join(data_dir, _FILE), "".join(f"{line}\n" for line in lines).encode())
    except OSError as error:  # a full disk must not keep a member from voting
        _log.warning("%s does not remember where its node listens: %s", data_dir, error)


def refuse_to_hide(data_dir: str, options: NodeOptions) -> None:
    """Raises ``DataDirectoryError`` if others reached the node, and could not any more because ``options`` do not say how."""
    before, now = _remembered(data_dir), Reach.by(options)
    was_open = not all(map(is_loopback, before.listen))
    lost_its_key = before.has_key and not now.has_key and not options.insecure
    if now.listen or not (was_open or lost_its_key):
        return
    listen = f"listen=[{', '.join(repr(plain(address)) for address in before.listen)}]"
    lacking = " and ".join([listen] * was_open + ["the node's encryption_key or key_file"] * lost_its_key)
    raise DataDirectoryError(
        f"others reach the node of {data_dir}, and would lose it if this program ran it: it was not given {lacking}. Nothing was started. Give "
        "it that too, or use tauraft.Client(..., data_dir=...), which never runs a node. To keep the node to this host from now on, say so: "
        "listen=['127.0.0.1:0']",
        path=data_dir,
    )


def _remembered(data_dir: str) -> Reach:
    try:
        lines = read_whole(_files, os.path.join(data_dir, _FILE)).decode().splitlines()
    except FileNotFoundError:
        return Reach()
    return Reach(tuple(line for line in lines if line != _WITH_A_KEY), _WITH_A_KEY in lines)
