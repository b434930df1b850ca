"""What the files of a backup folder mean for a member. Covers: SAFETY 84."""

from collections.abc import Collection
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tauraft.node.backups.catalog import Sign, StoredBackup, obsolete_backups
from tauraft.node.backups.claims import Claim, FolderView
from tauraft.node.backups.ownership import Standing, decide_standing
from tauraft.node.formation_records import FolderRecord

OWN, OTHER, KEY, FLOOR = "a" * 32, "b" * 32, "0123abcd", 1 << 50


def backup(revision: int, cluster_id: str) -> StoredBackup:
    return StoredBackup(revision, 1, datetime(2020, 1, 1, tzinfo=UTC), cluster_id, "0" * 16, 1, "0" * 16)


class View(FolderView):
    def standing(self, own: Sign, predecessors: Collection[str] = ()) -> Standing:
        """Judge a member that has neither a record of the folder nor evidence of a copy."""
        return decide_standing(self, own, predecessors, FolderRecord(), "memory://backups", suspects_copy=False)


def view(sign: Sign, *files: Claim | StoredBackup) -> View:
    return View(sign.encode(), {file.name: 1 for file in files})


@pytest.mark.parametrize(
    ("later", "revision", "standing"),
    [
        pytest.param(Claim(FLOOR, OTHER, (KEY,), (OWN,)), 9, Standing.SUPERSEDED, id="restored"),
        pytest.param(Claim(FLOOR, OTHER, (KEY,), (OWN,)), FLOOR + 1, Standing.SUPERSEDED, id="higher-revision"),
        pytest.param(Claim(FLOOR, OTHER, (KEY,)), 9, Standing.FOREIGN, id="unrelated"),
        pytest.param(backup(FLOOR, OTHER), 9, Standing.CURRENT, id="restored-elsewhere"),
        pytest.param(Claim(FLOOR, OTHER, ("ffffffff",), (OWN,)), 9, Standing.FOREIGN, id="another-key"),
        pytest.param(backup(1_000, OTHER), 9, Standing.CURRENT, id="merely-busier"),
    ],
)
def test_only_a_descendant_with_the_same_key_supersedes_a_cluster(
    later: Claim | StoredBackup, revision: int, standing: Standing
) -> None:
    own = Sign(OWN, revision=revision, has_data=True, key_names=(KEY,))
    assert view(own, Claim(1, OWN), later).standing(own) is standing


def test_a_cluster_that_the_folder_has_never_named_is_not_superseded() -> None:
    assert view(Sign(OTHER), Claim(FLOOR, OTHER)).standing(Sign(OWN)) is Standing.FOREIGN


def test_the_late_stop_mark_of_a_superseded_cluster_does_not_count() -> None:
    assert not view(Sign(OWN, is_stopped=True), backup(9, OWN), Claim(FLOOR, OTHER)).is_stopped


def test_the_current_clusters_backup_is_preferred_if_that_cluster_has_data() -> None:
    sign, ours, theirs = Sign(OWN, generation=1), backup(1, OWN), backup(9, OTHER)
    assert view(sign, ours, theirs).backups_to_restore == [theirs, ours]
    assert view(replace(sign, has_data=True), ours, theirs).backups_to_restore == [ours, theirs]


def test_a_backup_never_makes_a_newer_one_obsolete() -> None:
    older, written, newer = backup(1, OWN), backup(2, OWN), backup(FLOOR, OTHER)
    assert obsolete_backups(view(Sign(), older, written, newer).listing, written, 1, predecessors=[OTHER]) == [older]


def test_succession_is_transitive() -> None:
    found = view(Sign(), Claim(2, "cc", (), (OWN,)), Claim(3, OTHER, (), ("cc",)))
    assert found.standing(Sign(OWN)) is Standing.SUPERSEDED


@pytest.mark.parametrize(
    ("source", "key", "revision", "succeeds"),
    [
        (OTHER, KEY, FLOOR, True),
        ("cc", KEY, 3 * FLOOR, True),
        ("cc", KEY, FLOOR, False),
        ("dd", KEY, 3 * FLOOR, False),
        (OTHER, "other", 3 * FLOOR, False),
    ],
)
def test_a_manual_restore_needs_the_lineage_and_the_key_and_goes_back_only_with_higher_tokens(
    source: str, key: str, revision: int, succeeds: bool
) -> None:
    found = view(Sign(OTHER, key_names=(KEY,)), Claim(2 * FLOOR, OTHER, (KEY,), ("cc",)))
    standing = found.standing(Sign(OWN, revision=revision, has_data=True, key_names=(key,)), [source])
    assert standing is (Standing.CURRENT if succeeds else Standing.FOREIGN if key == KEY else Standing.WRONG_KEY)


def test_a_manual_restore_is_preferred_to_the_higher_revisions_of_a_fast_clock() -> None:
    ours, theirs = backup(FLOOR, OWN), backup(2 * FLOOR, OTHER)
    found = view(Sign(OWN, is_stopped=True), ours, theirs, Claim(2 * FLOOR + 1, OWN, (), (OTHER,)))
    assert found.backups_to_restore == [ours, theirs] and found.is_stopped


def test_a_superseded_cluster_returns_only_if_the_current_one_was_dissolved_into_it() -> None:
    found = view(Sign(), Claim(1, "cc", (), ("dd",)), Claim(2, OWN, (), ("cc",)), Claim(3, OTHER, (), (OWN,)))
    assert found.standing(Sign(OWN), ["dd"]) is Standing.SUPERSEDED
    assert found.standing(Sign(OWN), [OTHER]) is Standing.CURRENT


def test_a_restore_without_a_claim_becomes_current_but_supersedes_nobody() -> None:
    found = view(Sign(OTHER, generation=FLOOR), Claim(1, OWN), backup(FLOOR, OTHER))
    assert found.current == OTHER and found.standing(Sign(OWN)) is Standing.FOREIGN


def test_new_nodes_fall_back_to_a_source_but_not_to_a_displaced_cluster_or_its_source() -> None:
    chosen, source = Claim(4, OWN, (), (OTHER,)), backup(1, "c" * 32)
    files = [Claim(2, OWN, (), ("c" * 32,)), Claim(3, OTHER, (), ("d" * 32,)), backup(2, "d" * 32), backup(3, OTHER)]
    listing = {**view(Sign(), chosen, source, *files).listing, chosen.choice_name: 1}
    assert FolderView(None, listing).backups_to_restore == [source]
