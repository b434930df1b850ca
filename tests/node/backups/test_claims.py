"""What the files of a backup folder mean for a member. Covers: SAFETY 85."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tauraft.node.backups.catalog import Sign, StoredBackup, obsolete_backups
from tauraft.node.backups.claims import Claim, FolderView, Standing

OWN, OTHER, KEY, FLOOR = "a" * 32, "b" * 32, "0123abcd", 1 << 50


def backup(revision: int, cluster_id: str) -> StoredBackup:
    return StoredBackup(revision, 1, datetime(2020, 1, 1, tzinfo=UTC), cluster_id, "0" * 16, 1, "0" * 16)


def view(sign: Sign, *files: Claim | StoredBackup) -> FolderView:
    return FolderView(sign.encode(), {file.name: 1 for file in files})


@pytest.mark.parametrize(
    ("later", "revision", "standing"),
    [
        pytest.param(Claim(FLOOR, OTHER, (KEY,)), 9, Standing.SUPERSEDED, id="restored"),
        pytest.param(backup(FLOOR, OTHER), 9, Standing.SUPERSEDED, id="restored-without-a-claim"),
        pytest.param(Claim(FLOOR, OTHER, (KEY,)), FLOOR + 1, Standing.CURRENT, id="healed-since"),
        pytest.param(Claim(FLOOR, OTHER, ("ffffffff",)), 9, Standing.FOREIGN, id="another-key"),
        pytest.param(backup(1_000, OTHER), 9, Standing.CURRENT, id="merely-busier"),
    ],
)
def test_only_a_later_generation_with_the_same_key_supersedes_a_cluster(
    later: Claim | StoredBackup, revision: int, standing: Standing
) -> None:
    own = Sign(OWN, revision=revision, has_data=True, key_names=(KEY,))
    assert view(own, Claim(1, OWN), later).standing(own, was_named=False) is standing


def test_a_cluster_that_the_folder_has_never_named_is_not_superseded() -> None:
    assert view(Sign(OTHER), Claim(FLOOR, OTHER)).standing(Sign(OWN), was_named=False) is Standing.FOREIGN


def test_the_late_stop_mark_of_a_superseded_cluster_does_not_count() -> None:
    assert not view(Sign(OWN, is_stopped=True), backup(9, OWN), Claim(FLOOR, OTHER)).is_stopped


def test_the_current_clusters_backup_is_preferred_if_that_cluster_has_data() -> None:
    sign, ours, theirs = Sign(OWN, generation=1), backup(1, OWN), backup(9, OTHER)
    assert view(sign, ours, theirs).backups_to_restore == [theirs, ours]
    assert view(replace(sign, has_data=True), ours, theirs).backups_to_restore == [ours, theirs]


def test_a_backup_never_makes_a_newer_one_obsolete() -> None:
    older, written, newer = backup(1, OWN), backup(2, OWN), backup(FLOOR, OTHER)
    assert obsolete_backups(view(Sign(), older, written, newer).listing, written, 1, only_own=False) == [older]
