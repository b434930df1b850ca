"""Records the data directories of three members that run a released commit: python -m tests.released.make COMMIT

The commit is extracted from git, and runs with the libraries of the current environment. The last member is killed
first, so it lacks the last write. All members are killed with SIGKILL while locks are held and a queue item is claimed.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
HERE = Path(__file__).parent


def release(commit: str, directory: Path) -> dict[str, str]:
    """Unpack the commit, and return environment variables under which it appears to be the only installed tauraft."""
    directory.mkdir()
    packed = subprocess.run(["git", "-C", ROOT, "archive", commit], check=True, capture_output=True).stdout
    subprocess.run(["tar", "-x", "-C", directory], input=packed, check=True)
    points = tomllib.loads((directory / "pyproject.toml").read_text())["project"]["entry-points"]["tauraft"]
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


def main(commit: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        environment = release(commit, Path(directory, "release"))
        members = [
            subprocess.Popen(
                [sys.executable, HERE / "content.py", f"{directory}/d{number}"],
                env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )
            for number in range(3)
        ]  # fmt: skip
        try:
            for member in members:
                assert member.stdout is not None and member.stdout.readline() == "started\n"
            tell(members[0], "before")
            for member in members[:2]:
                tell(member, "snapshot")
            tell(members[0], "after")
            members[2].kill()
            members[2].wait()
            tell(members[0], "last")
        finally:
            for member in members:
                member.kill()
                member.wait()
        with tarfile.open(HERE / f"{commit}.tar.gz", "w:gz") as archive:
            for number in range(3):
                archive.add(f"{directory}/d{number}", f"d{number}", filter=_without_sockets)


def _without_sockets(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
    info.uid = info.gid = 0
    info.uname = info.gname = ""
    return info if info.isfile() or info.isdir() else None


if __name__ == "__main__":
    main(sys.argv[1])
