"""Runs a library's own test suite against its tauraft integration, on a cluster of three nodes.

For example, ``python -m tools.suites limits`` runs a whole suite. Further arguments are passed to the library's test
runner, as in ``python -m tools.suites kazoo -k Lock``.

The library and its test dependencies are installed in a separate virtual environment under ``--work``, which defaults
to a folder in the temporary directory. The tests come from the library's source distribution or wheel.

``tools/suites/known.py`` pins each library's version, and lists the tests that do not apply to tauraft. Those tests are
skipped, and the output gives the reasons. It also names the tests that depend on timing. Only those are repeated if they
fail, and the output shows each repetition. A pattern that matches no test is an error.

Several suites can run at the same time if each has its own ``--work`` folder.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tools.suites.known import SUITES, Suite

ROOT = Path(__file__).parent.parent.parent
NODES = 3
FORMING_S = 60.0
# pip reads a source distribution's metadata with its build backend. uv installs the backends much faster than pip would.
SOURCE_TOOLS = ("pip", "setuptools", "hatchling", "hatch-vcs")


def install(suite: Suite, work: Path) -> Path:
    """Install tauraft, the library and its test dependencies in a virtual environment. Return its ``bin`` folder."""
    programs = work / "venv" / "bin"
    uv = [sys.executable, "-m", "uv", "--quiet"]
    if not programs.exists():
        subprocess.run([*uv, "venv", "--no-project", "--python", sys.executable, work / "venv"], check=True)
    wanted = [f"{suite.library}=={suite.version}", "pytest", "pytest-rerunfailures", "pytest-timeout", *suite.needs]
    if suite.folders:
        wanted += SOURCE_TOOLS
    said = work / "installed"
    if not said.exists() or said.read_text() != "\n".join(wanted):
        subprocess.run([*uv, "pip", "install", "--python", programs / "python", "-e", ROOT, *wanted], check=True)
        said.write_text("\n".join(wanted))
    return programs


def tests_of(suite: Suite, work: Path, programs: Path) -> Path:
    """Download the library's tests, and return their folder.

    The library's own source is left out, so that the tests import the installed package.
    """
    folder = work / f"{suite.library}-{suite.version}"
    if suite.folders and not folder.exists():
        with tempfile.TemporaryDirectory(dir=work) as fetched:
            source = suite.source or f"{suite.library}=={suite.version}"
            pip = [programs / "python", "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"]
            only_source = ["--no-binary", ":all:", "--no-build-isolation", "--ignore-requires-python"]
            subprocess.run([*pip, *only_source, "--dest", fetched, source], check=True)
            (packed,) = Path(fetched).glob("*.tar.gz")
            top = packed.name.removesuffix(".tar.gz")
            wanted = tuple(f"{top}/{name}/" for name in suite.folders)
            with tarfile.open(packed) as archive:
                archive.extractall(fetched, (one for one in archive if one.name.startswith(wanted)), filter="data")
            folder.mkdir()
            for name in suite.folders:
                Path(fetched, top, name).rename(folder / Path(name).name)
    return folder


@contextmanager
def nodes(programs: Path, run: Path, namespace: str) -> Iterator[Path]:
    """Run a cluster of three nodes while the block runs, and yield the first node's data directory."""
    with ExitStack() as running:
        logs = []
        for number in range(NODES):
            log = running.enter_context((run / f"node{number}.log").open("w+"))
            options = ["--data-dir", run / f"node{number}", "--preset", "local", "--expect", str(NODES)]
            node = subprocess.Popen([programs / "tauraft", "up", namespace, *options], stdout=log, stderr=log)
            running.callback(node.wait)
            running.callback(node.terminate)
            logs.append((node, Path(log.name)))
        give_up = time.monotonic() + FORMING_S
        while not all("is up" in log.read_text() for _, log in logs):
            if time.monotonic() > give_up or any(node.poll() is not None for node, _ in logs):
                sys.exit("the nodes did not form a cluster:\n" + "\n".join(log.read_text() for _, log in logs))
            time.sleep(0.1)
        yield run / "node0"


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.suites", description=__doc__)
    parser.add_argument("suite", choices=sorted(SUITES))
    parser.add_argument("--work", type=Path, default=Path(tempfile.gettempdir()) / "tauraft-suites")
    asked, rest = parser.parse_known_args(arguments)
    suite, work = SUITES[asked.suite], asked.work.resolve()
    work.mkdir(parents=True, exist_ok=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise every process compiles every module again
    programs = install(suite, work)
    folder = tests_of(suite, work, programs)
    with tempfile.TemporaryDirectory(dir=work) as name:
        run = Path(name)
        environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith("TAURAFT_")},
            "TAURAFT_STATE_DIR": str(run),  # the nodes discover each other here, and so find no node of another run
            "PYTHONPATH": os.pathsep.join(map(str, (folder, ROOT))),
            "SUITE": asked.suite,
        }
        os.environ.clear()
        os.environ.update(environment)
        with nodes(programs, run, f"/raft/{asked.suite}") as data_dir:
            os.environ["SUITE_URI"] = os.environ["TOOZ_TEST_URL"] = f"tauraft:///{asked.suite}?data_dir={data_dir}"
            os.chdir(folder if suite.folders else run)
            return subprocess.run([programs / "python", "-m", *suite.command, *rest], check=False).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
