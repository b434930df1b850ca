"""Tests that names that have moved since a release can still be imported and unpickled from their old modules."""

from __future__ import annotations

import base64
import dataclasses
import pickle
import typing

import pytest

import tauraft
from tauraft import events, types
from tauraft_primitives.queues.messages import Nack
from tests.project.fresh_process import in_fresh_process

# Written by release 0.3.0.
PICKLED = base64.b64decode(
    "gAJdcQAoY3RhdXJhZnQudHlwZXMKTG9ja0luZm8KcQEpgXECXXEDKFgBAAAAeHEEY3RhdXJhZnQudHlwZXMKT3duZXIKcQUpgXEGXXEHKEsBWAAA"
    "AABxCGgISwBOZWJLB05OKU5lYmN0YXVyYWZ0LmV2ZW50cwpQdXQKcQkpgXEKXXELKFgBAAAAa3EMSwNjdGF1cmFmdC50eXBlcwpFbnRyeQpxDSmB"
    "cQ5dcQ8oaAxjX2NvZGVjcwplbmNvZGUKcRBYAQAAAHZxEVgGAAAAbGF0aW4xcRKGcRNScRRLA0sDSwFOTmViTmViZS4="
)


def test_a_pickle_of_a_release_is_loaded() -> None:
    assert pickle.loads(PICKLED) == [
        tauraft.LockInfo("x", tauraft.Owner(1), 7, None, None, ()),
        events.Put("k", 3, tauraft.Entry("k", b"v", 3, 3, 1), None),
    ]


@pytest.mark.parametrize("kind", [tauraft.LockInfo, tauraft.ElectionInfo, tauraft.JobInfo, tauraft.Status, Nack])
def test_a_pickle_without_the_newest_field_gets_its_default(kind) -> None:
    *released, newest = dataclasses.fields(kind)
    loaded = kind.__new__(kind)
    loaded.__setstate__([field.name for field in released])
    assert [getattr(loaded, field.name) for field in released] == [field.name for field in released]
    assert getattr(loaded, newest.name) in (newest.default, {})


def test_a_star_import_of_the_types_includes_those_of_the_primitives() -> None:
    imported: dict[str, object] = {}
    exec("from tauraft.types import *", imported)
    assert {"LockInfo", "Misfire", "Owner", "instant"} <= imported.keys()
    assert all(imported[name] is getattr(tauraft, name) for name in imported.keys() & tauraft._MODULE_OF.keys())


def test_an_unknown_type_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="LockInfos"):
        _ = types.LockInfos  # type: ignore[attr-defined]


def test_the_annotations_of_the_accessors_can_be_resolved() -> None:
    assert typing.get_type_hints(tauraft.Cluster.cron)["misfire"] is types.Misfire


def test_the_cluster_classes_and_the_types_load_no_primitive() -> None:
    code = "import sys, tauraft.types; tauraft.Cluster; print([m for m in sys.modules if m.startswith('tauraft_p')])"
    assert in_fresh_process(code) == "[]\n"
