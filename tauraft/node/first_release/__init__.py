"""Loads the state from a disk that the first release (0.1.0) wrote, so that ``new_cluster`` can continue with it.

The current code cannot apply that log, because commands refer to revisions, and revisions are counted differently
today. The code of 0.1.0 therefore applies the log itself. Its sources are in the archive beside this module, and run in
a child process (``replay``). The result is a set of rows. They fit today's tables, because every field added since has
a default.

The old folder is not changed. Temporary files go into ``<folder>.making`` (``node.directory_swap``). ``python -m
tools.first_release`` builds the archive, and docs/internals/new-clusters.md explains the design.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgpack

from tauraft.core import Member, Membership, SnapshotMeta
from tauraft.errors import DataDirectoryError, PluginMissing
from tauraft.fsm import Table
from tauraft.fsm.tables.loading import load_rows
from tauraft.node import directory_swap
from tauraft.node.edited_code.stopped_log import Tally, commands_in
from tauraft.server.state_machine import Machine, PreparedState, Registry, read_header
from tauraft.storage.data_dir import HALTED_FILE
from tauraft.storage.file_system import FileSystem, read_whole
from tauraft.storage.member_record import MEMBER_FILE, MemberRecord

HERE: Final = Path(__file__).parent
ARCHIVE: Final = HERE / "816798e.tar.xz"


def read_state(
    files: FileSystem, folder: str, snapshots: str, registry: Registry, plugins: Sequence[str]
) -> tuple[Machine, MemberRecord, bool, tuple[str, ...]]:
    """Rebuild the state from a namespace ``folder`` that tauraft 0.1.0 wrote, by replaying its whole log.

    ``snapshots`` is the snapshot directory. ``plugins`` names additional plugins that have no entry point, as MODULE or
    MODULE:NAME. ``registry`` must contain those plugins too.

    Return a tuple of four values:

    - the state, in which all sessions have been ended;
    - the member record;
    - whether records may be missing from the end of the log;
    - warnings about writes that the replay may have lost.

    Raises ``DataDirectoryError`` or ``PluginMissing``.
    """
    path = f"{folder}/{MEMBER_FILE}"
    if files.exists(f"{folder}/{HALTED_FILE}"):
        why = read_whole(files, f"{folder}/{HALTED_FILE}").decode(errors="replace")
        raise _refused(folder, f"its replica has halted permanently ({why}): migrate another member's data directory")
    if not files.exists(path):
        raise _refused(
            folder, "it has no data, because its node never became a member: run `tauraft set-aside` instead"
        )
    record = MemberRecord.decode(read_whole(files, path), path)
    with directory_swap.making(files, folder) as scratch:
        # Use a new name, so that a child process left over from an earlier attempt cannot write here.
        attempt = tempfile.mkdtemp(dir=scratch)
        shutil.copytree(f"{folder}/log", f"{attempt}/log")
        with tarfile.open(ARCHIVE) as archive:
            archive.extractall(f"{attempt}/code", filter="data")
        target = f"{attempt}/state"
        asked = {"log": f"{attempt}/log", "snapshots": snapshots, "target": target, "plugins": plugins}
        _replay(f"{attempt}/code", {**asked, "founders": record.founders}, folder)
        with open(target, "rb") as state:
            values = msgpack.Unpacker(state, max_buffer_size=0, strict_map_key=True)
            facts = next(values)
            if "why" in facts:
                if facts["package"]:
                    raise PluginMissing(
                        f"the migration cannot use a plugin, so nothing was changed: {facts['why']}",
                        package=facts["package"],
                    )
                raise _refused(folder, facts["why"])
            return _machine(registry, facts, values), record, facts["is_tail_suspect"], _warnings(facts["failed"])


def _warnings(failed: Iterable[tuple[int, bytes]]) -> tuple[str, ...]:
    tally = Tally()
    for index, payload in failed:
        for plugin, tag in commands_in(payload):
            tally.add(f"{plugin}/{tag}", index)
    warning = (
        f"these commands failed in the replay: {tally}. If they succeeded originally, their writes are lost, because a "
        "plugin's code has changed. In that case, migrate with the code that the cluster ran."
    )
    return (warning,) if tally else ()


def _replay(code: str, asked: dict[str, Any], folder: str) -> None:
    if getattr(sys, "frozen", False):  # ``sys.executable`` is then the program itself
        raise _refused(folder, "a frozen program cannot replay its log; use a regular Python installation")
    paths = [code, f"{code}/plugins", f"{code}/primitives", *filter(None, sys.path)]
    with subprocess.Popen(
        [sys.executable, "-P", "-B", str(HERE / "replay.py"), json.dumps(asked)],
        stdin=subprocess.PIPE,  # the child process exits when this pipe is closed
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
    ) as child:
        assert child.stderr is not None
        said = child.stderr.read()
        child.wait()
    if child.returncode:
        last = (said.strip().splitlines() or [f"exit code {child.returncode}"])[-1]
        raise _refused(folder, f"replaying its log with tauraft 0.1.0, the version that wrote it, failed ({last})")


def _machine(registry: Registry, facts: dict[str, Any], slices: Iterable[Any]) -> Machine:
    header = read_header(facts["extra"])
    for name, version, digest, package in header.active:
        if not registry.has(name, version):
            registry.must_run(name, version, digest, package)
    fsms = {name: registry.make(name, version) for name, version, _, _ in header.active}
    machine = Machine(registry)
    tables = [table for fsm in fsms.values() for table in fsm.tables()]
    loaded = load_rows([*machine.system.tables(), *tables], _encoded_anew([*machine.system.tables(), *tables], slices))
    members = frozenset(Member(*member) for member in facts["members"])
    meta = SnapshotMeta(facts["index"], facts["term"], Membership(voters=members))
    machine.adopt(
        PreparedState(
            meta=meta,
            fsms=fsms,
            tables=tables,
            loaded=loaded,
            sessions=[],
            revision=header.revision,
            now_ns=header.now_ns,
            wall_ns=header.wall_ns,
            order=header.order,
            user_commands=header.user_commands,
        )
    )
    return machine


def _encoded_anew(tables: Iterable[Table[Any, Any]], slices: Iterable[Any]) -> Iterator[tuple[str, bytes, bytes]]:
    """Re-encode the rows in the current format, which omits fields that have their default value.

    Digests are computed from the encoded bytes, so the encoding must be the current one.
    """
    codecs = {table.name: (table.key_codec, table.row_codec) for table in tables}
    for rows in slices:
        for name, key, row in rows:
            of_key, of_row = codecs[name]
            yield name, of_key.encode(of_key.decode(key)), of_row.encode(of_row.decode(row))


def _refused(folder: str, why: str) -> DataDirectoryError:
    return DataDirectoryError(f"{folder} cannot be migrated, and nothing in it was changed: {why}", path=folder)
