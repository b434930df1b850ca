"""A sole member replays a log from before level 8 with an edited or nondeterministic plugin (SAFETY 99 and 100)."""

import re
import shlex

import pytest
from click.testing import CliRunner

from tauraft.cli.main import root
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.node import evidence_file
from tauraft.node.edited_code.replay_check import ReplayCheck
from tauraft.server.replica.maintenance.old_plugin_versions import OldVersions
from tauraft.server.state_machine import levels
from tauraft.storage.file_system import RealFileSystem, read_checked, with_checksum
from tests.node.edited_code.authors import (
    NEW_PRICE,
    NEW_QUERY,
    ONE_MORE_REVISION,
    REWORDED,
    SOURCE,
    Author,
    leave_last_state,
)
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("old_levels")]


@pytest.fixture
def author(tmp_path, monkeypatch):
    return Author(tmp_path, monkeypatch, max_level=7)


def recover_as_advised(message):
    """Run the message's `recover` command with the code that was started last, and return what its dry run prints."""
    command = shlex.split(
        re.search("`tauraft ([^`]* recover [^`]*)`", message)[1].replace("MODULE:CLASS", "acme_seats:Seats")
    )
    plan = CliRunner().invoke(root, [*command, "--dry-run"]).stdout
    assert CliRunner().invoke(root, [*command, "--yes", "--hold-off", "0"]).exit_code == 0
    return " ".join(plan.split())


@pytest.mark.parametrize(
    "edit", [NEW_PRICE, ("hours=1", "hours=2"), ("name, 7", "name, 8")], ids=["row", "deadline", "command"]
)
def test_a_replay_that_changes_the_plugins_own_data_is_refused_until_the_code_is_restored(author, edit):
    author.reserve("a")
    before = author.stored()
    for _ in range(2):
        assert "of acme.seats in another way" in author.refusal(*edit, max_level=None)
    assert author.stored() == before
    assert author.reserve("b") == (10, 10)


@pytest.mark.parametrize("price", ["20", "__import__('time').time_ns()"], ids=["edited", "nondeterministic"])
def test_a_recovery_accepts_the_rows_of_a_refused_replay(author, price):
    author.source = SOURCE.replace("Seat(10)", f"Seat({price.replace('20', '10')})")
    (first,) = author.reserve("a")
    author.source = SOURCE.replace("Seat(10)", f"Seat({price})")
    assert "gave acme.seats other rows" in recover_as_advised(author.refusal(max_level=None))
    accepted = author.reserve("b", max_level=None)
    assert accepted[0] != first and author.reserve("c", max_level=None)[:2] == accepted


def test_declarations_that_are_edited_during_the_upgrade_are_refused_with_the_advice_to_upgrade_first(author):
    author.reserve("a")
    assert "upgrading tauraft first" in author.refusal(*NEW_QUERY, max_level=None)
    with author.start(max_level=None) as cluster:
        wait_until(lambda: cluster.status().level >= levels.LOGS_EFFECTS, "the new level")
    assert author.reserve("b", *NEW_QUERY, max_level=None) == (10, 10)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_old_entries_are_discarded_once_the_log_has_effects(author, monkeypatch, is_interrupted):
    author.reserve("a")
    if is_interrupted:
        with monkeypatch.context() as patch:
            patch.setattr(OldVersions, "_has_reliable_rows", lambda self: False)
            with author.start(max_level=None) as cluster:
                wait_until(lambda: cluster.status().level >= levels.LOGS_EFFECTS, "the new level")
                cluster.snapshot()
                assert cluster._host.replica.log.store.first_index == 1
    with author.start(max_level=None) as cluster:
        store = cluster._host.replica.log.store
        wait_until(lambda: store.first_index > 1, "the old entries are discarded")
        cluster.submit(author.seats.reserve("b"))
    author.file(evidence_file.FILE).unlink()
    assert author.reserve("c", *NEW_PRICE, max_level=None) == (10, 10, 20)


def test_a_member_that_joins_after_an_edit_gets_the_rows_of_the_earlier_code(author, caplog):
    with author.start() as cluster:
        cluster.submit(author.seats.reserve("a"))
        cluster.snapshot()
    listen = ["127.0.0.1:0"]
    with author.start(*NEW_PRICE, listen=listen) as first:
        joining = {"folder": "second", "expect": None, "peers": list(first.addresses), "listen": listen}
        assert author.reserve("b", *NEW_PRICE, on_close="leave", **joining) == (10, 20)
    assert "acme.seats" not in caplog.text


def test_a_refused_replay_touches_nothing_and_names_a_way_to_accept_it(author):
    with author.start() as cluster:
        cluster.submit(author.seats.reserve("a"))
        last = cluster.kv.put("later", b"2", if_revision=cluster.kv.put("later", b"1"))
    author.file(evidence_file.FILE).unlink()
    before, edit = author.stored(), ('b"reserved"', 'b"taken"')
    refusal = author.refusal(*edit)
    assert "the rows of tauraft.kv" in refusal and "a handler of acme.seats" in refusal
    assert author.stored() == before
    assert "for the rows of tauraft.kv (1 in" in recover_as_advised(refusal)
    with author.start(*edit) as cluster:
        assert (cluster.kv.get("a").value, cluster.kv.get("later").revision) == (b"taken", last)


def send_mail(author):
    """Let a reservation enqueue a mail, deliver that mail, and leave the log to be replayed."""
    author.source = SOURCE.replace("Put(name,", 'Enqueue("mails",').replace("import Put", "import Enqueue")
    with author.start() as cluster:
        cluster.submit(author.seats.reserve("a"))
        with cluster.queue("mails").claim():
            pass


def test_a_delivered_mail_can_be_reworded_without_a_clean_close(author, caplog):
    send_mail(author)
    assert author.reserve("b", *REWORDED) == (10, 10)
    author.file(evidence_file.FILE).unlink()  # as a power cut may
    assert author.reserve("c", *REWORDED) == (10, 10, 10)
    assert caplog.text.count("gave exactly the earlier data") == 1 and "does not serve" not in caplog.text


def test_a_reworded_mail_does_not_make_changed_rows_permanent(author):
    send_mail(author)
    author.source = author.source.replace(*REWORDED)
    assert "the rows of tauraft.queues" in author.refusal(*NEW_PRICE)
    assert author.reserve("b") == (10, 10)


def test_a_mail_after_the_saved_digest_is_refused_without_a_snapshot(author, monkeypatch):
    send_mail(author)
    monkeypatch.setattr(ReplayCheck, "_save_all", lambda self: None)
    author.reserve("b")
    before = author.stored()
    assert "the rows of tauraft.queues" in author.refusal(*REWORDED)
    assert author.stored() == before


def test_recover_keeps_all_rows_and_says_so_if_the_differing_row_was_deleted(author, monkeypatch):
    monkeypatch.setattr(evidence_file, "whole_digest", lambda machine: b"")  # otherwise the start would succeed
    with author.start() as cluster:
        cluster.submit(author.seats.reserve("a"))
        cluster.kv.delete("a")
        last = cluster.kv.put("later", b"")
    edit = 'b"reserved"', 'b"taken"'
    assert "were the same again" in recover_as_advised(author.refusal(*edit))
    with author.start(*edit) as cluster:
        assert (cluster.query(author.seats.prices()), cluster.kv.get("later").revision) == ((10,), last)


@pytest.mark.parametrize("has_digests", [True, False], ids=["digests", "sessions"])
def test_a_log_without_receipts_is_refused_if_its_revisions_shift(author, has_digests):
    author.reserve("a", max_level=5)
    author.reserve("b", max_level=5)
    if not has_digests:
        author.file(evidence_file.FILE).unlink()
    assert "does not serve" in author.refusal(*ONE_MORE_REVISION)
    with author.start(max_level=5) as cluster:
        assert (cluster.query(author.seats.prices()), cluster.status().level) == ((10, 10), 5)


def as_saved_by_0_6_0(author):
    """Rewrite the node's digests in the form of 0.6.0, which had no revision and no receipts."""
    path = author.file(evidence_file.FILE)
    cluster_id, _, _, (index, digests, *_), *_ = unpack_bytes(read_checked(RealFileSystem(), str(path)).rstrip(b"\0"))
    path.write_bytes(with_checksum(pack_bytes([cluster_id, index, digests])))


def test_a_directory_of_0_6_0_opens_although_its_replay_writes_other_values(author, caplog):
    author.source = "import os" + author.source.replace('b"reserved"', "os.urandom(8)")
    author.reserve("a", max_level=5)
    as_saved_by_0_6_0(author)
    assert author.reserve("b", max_level=None) == (10, 10)
    assert "replaying a log of tauraft 0.6.0 gave tauraft.kv other rows" in caplog.text
    assert author.reserve("c", max_level=None) == (10, 10, 10)


def test_a_directory_of_0_6_0_keeps_its_last_state_instead_of_a_replay_that_differs(author):
    author.reserve("a", max_level=5)
    leave_last_state(author.directory, author.start(max_level=5))
    as_saved_by_0_6_0(author)
    with author.start(*REWORDED) as cluster:
        assert cluster.kv.get("a").value == b"reserved"


def test_the_files_of_earlier_releases_are_deleted_once_a_snapshot_covers_them(author):
    author.reserve("a")
    last_state = leave_last_state(author.directory, author.start())
    with author.start() as cluster:
        cluster.snapshot()
    (recent_changes := last_state.with_name("recent-changes")).write_bytes(b"")
    assert author.reserve("b") == (10, 10)
    assert not last_state.exists() and not recent_changes.exists()
