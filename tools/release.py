"""Records a release for the compatibility tests. Run ``python -m tools.release COMMIT`` once for each release.

It writes these files to ``tests/released/COMMIT``:

- ``programs.tar.gz`` has the release's documentation and examples, and the tests that run them.
- ``surface.txt`` lists the public interface that its manual shows (see ``tools/surface.py``).
- ``messages.txt`` lists the messages and fields that it can decode (see ``tests/released/messages.py``).
- ``openapi.json.gz`` is the OpenAPI description of its JSON API.
- ``entries.gz`` has a log, and the meaning of its entries (see ``tests/released/entries.py``).

The files are generated from the commit in git, so the tests themselves do not need the git history. Recording a new
release deletes all but ``entries.gz`` from the folders of the earlier ones, of which only the data must keep working.

A release that is not recorded yet must first pass ``make soak``, which this command runs in a temporary clone of it. If
the soak has passed already, name that commit with ``--soaked``. It must have the same product code as the release.

Recording a new release also opens the next cluster level, so that the following changes have a level to declare.
"""

from __future__ import annotations

import argparse
import gzip
import io
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
RELEASED: Final = ROOT / "tests" / "released"
# The paths that go into programs.tar.gz. LEFT_OUT excludes files that are not user programs, such as internal pages
# and pictures, and tests that depend on tauraft's internals.
PROGRAMS: Final = (
    "README.md", "pyproject.toml", "docs/", "examples/",
    "tests/docs/pages.py", "tests/docs/test_snippets.py", "tests/examples/", "tests/cluster/harness.py",
    "tests/polling.py",
)  # fmt: skip
LEFT_OUT: Final = (
    "docs/_ext/", "docs/conf.py", "docs/internals/", "docs/pictures/", "examples/deploy/",
    "tests/examples/test_acme_counter.py", "tests/examples/test_acme_tickets.py", "tests/examples/test_deploy.py",
    "tests/examples/deployment_files.py", "tests/examples/test_cron_alerts.py",
)  # fmt: skip
SUFFIXES: Final = (".md", ".py", ".toml")
PACKAGES: Final = ("", "plugins", "primitives", "integrations")
# The soak tests what runs in a cluster. `.ci/run` covers the test kit, and has passed on every commit of `main`.
PRODUCT_CODE: Final = ("tauraft", "plugins", "primitives", "integrations", "requirements.lock", ":!tauraft/testing")
LEVELS: Final = "tauraft/server/state_machine/levels.py"
NEWEST_LEVEL: Final = re.compile(r"^NEWEST: Final = (\d+)$", re.MULTILINE)
# These variables could make `make soak` leave out tests, ignore failures, or test other code than the clone's.
NOT_INHERITED: Final = ("ARGS", "GNUMAKEFLAGS", "MAKEFLAGS", "PYTEST_ADDOPTS", "PYTHONPATH")
ONLY_OF_THE_NEWEST: Final = ("programs.tar.gz", "surface.txt", "messages.txt", "openapi.json.gz")
DESCRIBE: Final = """
import json, sys
from tauraft.http.api.contributions import endpoints_of
from tauraft.http.api.openapi import describe
json.dump(describe(endpoints_of((), sys.exit)), sys.stdout)
"""


def keep(commit: str, soaked: str | None = None) -> Path:
    """Write the files and return their folder. A release that is already recorded keeps its log and messages."""
    short = _git("rev-parse", "--short=7", f"{commit}^{{commit}}").decode().strip()
    place = RELEASED / short
    is_new = not (place / "entries.gz").exists()
    if soaked is not None:
        _must_have_same_code(short, soaked)
    elif is_new:
        _soak(short)
    place.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        tree = Path(directory)
        with tarfile.open(fileobj=io.BytesIO(_git("archive", short))) as archive:
            archive.extractall(tree, filter="data")
        (place / "programs.tar.gz").write_bytes(_packed(tree))
        declare(tree, tree)
        path = os.environ | {"PYTHONPATH": os.pathsep.join([*(str(tree / folder) for folder in PACKAGES), str(ROOT)])}

        def run(*arguments: str | Path) -> bytes:
            """Run Python with the code of the release, and return its output."""
            return subprocess.check_output([sys.executable, "-P", *arguments], env=path, cwd=tree)

        (place / "surface.txt").write_bytes(run(ROOT / "tools" / "surface.py"))
        (place / "openapi.json.gz").write_bytes(gzip.compress(run("-c", DESCRIBE), mtime=0))
        if is_new:
            (place / "messages.txt").write_bytes(run(RELEASED / "messages.py"))
            run(RELEASED / "entries.py", place / "entries.gz")
            for file in sorted(RELEASED.glob("*/*")):
                if file.name in ONLY_OF_THE_NEWEST and file.parent != place:
                    file.unlink()
            _open_next_level(tree)
    return place


def declare(package: Path, where: Path) -> None:
    """Write a dist-info folder for ``package``, so that its entry points are found if ``where`` is on ``sys.path``."""
    project = tomllib.loads((package / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    metadata = where / f"{project['name'].replace('-', '_')}-0.dist-info"
    metadata.mkdir()
    about = f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: 0\n"
    (metadata / "METADATA").write_text(about, encoding="utf-8")
    lines = []
    for group, points in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {place}" for name, place in points.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines), encoding="utf-8")


def _open_next_level(tree: Path) -> None:
    """Set the checkout's newest cluster level to the one above that of the release in ``tree``."""
    (released,) = NEWEST_LEVEL.findall((tree / LEVELS).read_text(encoding="utf-8"))
    source = (ROOT / LEVELS).read_text(encoding="utf-8")
    (ROOT / LEVELS).write_text(NEWEST_LEVEL.sub(f"NEWEST: Final = {int(released) + 1}", source), encoding="utf-8")


def _must_have_same_code(commit: str, soaked: str) -> None:
    """Exit unless the soak of the commit ``soaked`` has tested the product code of ``commit``."""
    if changed := _git("diff", "--name-only", soaked, commit, "--", *PRODUCT_CODE).decode().splitlines():
        sys.exit(
            f"the soak of {soaked} does not cover {commit}, which changes {', '.join(changed)}; nothing was recorded. "
            "Leave out --soaked to run the soak again"
        )


def _soak(commit: str) -> None:
    """Run ``make soak`` in a clone of the commit, and exit if it fails. The tests need the clone's history."""
    environment = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
    with tempfile.TemporaryDirectory() as clone:
        os.chmod(clone, 0o755)  # some tests read the checkout as another user
        _git("clone", "--quiet", "--no-checkout", ".", clone)
        _git("-C", clone, "checkout", "--quiet", "--detach", commit)
        status = subprocess.run(["make", "soak"], cwd=clone, env=environment, check=False).returncode
    if status:
        sys.exit(
            f"a release must pass `make soak`, but it exited with status {status} at {commit}; nothing was recorded. "
            "Fix the failure, and release the commit that has the fix"
        )


def _packed(tree: Path) -> bytes:
    """Return the contents of programs.tar.gz. Times and owners are omitted, so the archive is reproducible."""
    packed = io.BytesIO()
    with (
        gzip.GzipFile(fileobj=packed, mode="wb", mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as archive,
    ):
        for file in sorted(tree.rglob("*")):
            name = file.relative_to(tree).as_posix()
            if file.suffix in SUFFIXES and name.startswith(PROGRAMS) and not name.startswith(LEFT_OUT):
                entry = tarfile.TarInfo(name)
                entry.size = file.stat().st_size
                with file.open("rb") as content:
                    archive.addfile(entry, content)
    return packed.getvalue()


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", "-C", ROOT, *arguments], stdout=subprocess.PIPE, check=True).stdout


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tools.release", description="Record a release.")
    parser.add_argument("commit")
    parser.add_argument("--soaked", metavar="COMMIT", help="the commit on which `make soak` has already passed")
    print(keep(**vars(parser.parse_args())))
