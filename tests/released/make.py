"""Records the data directories of three members that run a released commit: python -m tests.released.make COMMIT

The commit is extracted from git, and runs with the libraries of the current environment. The last member is killed
first, so it lacks the last write. All members are killed with SIGKILL while locks are held, a queue item is claimed
and a plugin is being migrated. The archive also has the cluster's automatic backups. The commit must have level 8 or higher.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from contextlib import ExitStack
from pathlib import Path

from tests.released.level_4_content import CRONTAB

ROOT = Path(__file__).parents[2]
HERE = Path(__file__).parent


def release(commit: str, directory: Path) -> dict[str, str]:
    """Unpack the commit, and return environment variables under which it appears to be the only installed tauraft."""
    directory.mkdir()
    packed = subprocess.run(["git", "-C", ROOT, "archive", commit], check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x", "-C", directory], input=packed, check=True)
    points = tomllib.loads((directory / "pyproject.toml").read_text())["project"]["entry-points"].get("tauraft", {})
    installed = directory / "tauraft-0.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: tauraft\nVersion: 0\n")
    (installed / "entry_points.txt").write_text("\n".join(["[tauraft]", *(f"{a} = {b}" for a, b in points.items())]))
    folders = ("", "plugins", "primitives", "integrations", "examples/acme_counter/v1/src")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TAURAFT_")}
    (directory / "state").mkdir(mode=0o700)
    paths = os.pathsep.join([*(str(directory / folder) for folder in folders), str(ROOT)])
    return {**inherited, "PYTHONPATH": paths, "TAURAFT_STATE_DIR": str(directory / "state")}


def tell(member: subprocess.Popen[str], word: str) -> None:
    assert member.stdin is not None and member.stdout is not None
    print(word, file=member.stdin, flush=True)
    assert member.stdout.readline() == "done\n", word


class Recording:
    """The processes that run the release in ``directory``. ``stack`` kills them when it exits."""

    def __init__(self, commit: str, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        self._environment = release(commit, directory / "release")

    def write_data(self) -> None:
        """Fill the directories. Only the second member's snapshot is taken during the migration."""
        first, second, third = self._members([2, 2, 1])
        tell(first, "before")
        (self._directory / "billing").write_text(CRONTAB)
        crontab = self._start("-m", "tauraft", "-n", "/raft/kept", "--data-dir", "d0", "cron", "run", "billing")
        tell(first, "jobs")
        crontab.terminate()
        crontab.wait(60)
        tell(first, "snapshot")
        tell(first, "after")
        kill(third)
        third = self._member(2, 2, "stay")  # now all members have version 2, so the migration begins
        tell(second, "migrating")
        kill(third)
        tell(second, "snapshot")
        tell(first, "last")
        tell(first, "migrating")
        kill(first, second)

    def write_backups(self) -> None:
        """Restart the members with backups, and let them leave, so that the last one marks the cluster as stopped."""
        for member in self._members([2, 2, 2], "leave"):
            member.communicate(timeout=60)
            assert member.returncode == 0

    def _members(self, stock_versions: list[int], on_close: str = "stay") -> list[subprocess.Popen[str]]:
        members = [self._member(number, version, on_close) for number, version in enumerate(stock_versions)]
        for member in members:
            assert member.stdout is not None and member.stdout.readline() == "started\n"
        return members

    def _member(self, number: int, stock_version: int, on_close: str) -> subprocess.Popen[str]:
        return self._start(HERE / "member.py", self._directory / f"d{number}", str(stock_version), on_close)

    def _start(self, *arguments: str | Path) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self._directory, env=self._environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        self._stack.callback(kill, process)
        return process


def kill(*processes: subprocess.Popen[str]) -> None:
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()


def main(commit: str) -> None:
    packed = io.BytesIO()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        archive = stack.enter_context(tarfile.open(fileobj=packed, mode="w:gz"))
        (directory / "backups").mkdir()
        recording = Recording(commit, directory, stack)
        recording.write_data()
        for name in ("d0", "d1", "d2"):
            archive.add(directory / name, name, filter=_without_sockets)
        recording.write_backups()
        archive.add(directory / "backups", "backups", filter=_without_sockets)
    (HERE / f"{commit}.tar.gz").write_bytes(packed.getvalue())


def _without_sockets(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
    info.uid = info.gid = 0
    info.uname = info.gname = ""
    return info if info.isfile() or info.isdir() else None


if __name__ == "__main__":
    main(sys.argv[1])
