"""Tests that the archived code that `tauraft migrate` runs is identical to the released commit, file by file."""

from __future__ import annotations

import subprocess
import tarfile
from hashlib import sha1

import pytest

from tauraft.node.first_release import ARCHIVE
from tools.first_release import COMMIT, ROOT


def test_the_archive_has_the_sources_of_the_release_as_they_were() -> None:
    listed = subprocess.run(["git", "-C", ROOT, "ls-tree", "-r", COMMIT], capture_output=True, text=True, check=False)
    if listed.returncode:
        pytest.skip(f"{COMMIT} is not in this copy of the repository")
    released = {line.split("\t")[1]: line.split()[2] for line in listed.stdout.splitlines()}
    with tarfile.open(ARCHIVE) as archive:
        for name in archive.getnames():
            content = archive.extractfile(name)
            assert content is not None
            data = content.read()
            assert sha1(b"blob %d\0" % len(data) + data).hexdigest() == released[name], name
