"""An author edits a plugin without a new version, and starts a cluster of one member again (SAFETY 99 and 100)."""

import re
import shlex

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.node import evidence_file
from tauraft.node.replay import recent_changes
from tauraft.node.replay.replay_check import ReplayCheck
from tauraft.node.shutdown import ShutdownSequence
from tauraft.storage.file_system import RealFileSystem, read_checked, with_checksum
from tests.node.crashes import without_closing_snapshots
from tests.node.replay.authors import (
    EXPIRY_PUTS,
    LOG,
    NEW_PRICE,
    NEW_TABLE,
    ONE_MORE_REVISION,
    REWORDED,
    SOURCE,
    Author,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("old_levels")]


@pytest.fixture
def author(tmp_path, monkeypatch):
    return Author(tmp_path, monkeypatch)


def recover_as_advised(message):
    """Run the message's `recover` command with the code that was started last, and return what its dry run prints."""
    command = shlex.split(
        re.search("`tauraft ([^`]* recover [^`]*)`", message)[1].replace("MODULE:CLASS", "acme_seats:Seats")
    )
    plan = CliRunner().invoke(root, [*command, "--dry-run"]).stdout
    assert CliRunner().invoke(root, [*command, "--yes", "--hold-off", "0"]).exit_code == 0
    return " ".join(plan.split())


def test_an_edited_body_applies_only_to_new_commands(author, caplog):
    author.reserve("a")
    assert author.reserve("b", *NEW_PRICE) == (10, 20)
    assert author.reserve("c") == (10, 20, 10)
    assert "acme.seats" not in caplog.text


def test_edited_declarations_keep_the_rows_and_are_logged_once(author, caplog):
    edits = [
        ("seat.row)", "-seat.row)"),
        (LOG, LOG + '    by_name: Index[str, int, str] = Index("log", lambda name: name)\n'),
        NEW_TABLE,
        ("    @answers", "    @answers\n    def count(self) -> int:\n        return 0\n    @answers"),
        ("name: str) -> int", "name: str) -> int | None"),
        ("name: str) -> int:", "title: str) -> int:\n        name = title"),
        ("price: int", "price: int | None"),
    ]
    author.reserve("a")
    author.reserve("b")
    for edit in edits:
        assert author.reserve("a", *edit) == (10, 10)
    author.reserve("a", *edits[-1])
    assert caplog.text.count("would need a new version") == len(edits)


def test_an_edit_that_would_misread_data_is_refused(author):
    author.reserve("a")
    author.reserve("b")
    before = author.stored()
    for *edit, reason in [
        ("expire", "lapse", "expire is still needed as it was, for timers"),
        ("fee: int = 0", "fee: int = 5", "default of the pending command expire.fee"),
        ("price: int", "cost: int", "was 'price' and is now 'cost'"),
        ("Table[int, str]", "Table[int, bytes]", "was str and is now bytes"),
        ("row: int = 1", "row: int = 2", "was 1 and is now 2"),
        (LOG, "", "acme.seats/log"),
        ("seat.row)", "seat.row, unique=True)", "by_row does not fit"),
        ("fee", "charge", "expire is still needed as it was"),
    ]:
        refusal = author.refusal(*edit)
        assert reason in refusal and "reset-plugin" in refusal and "killed" not in refusal
    assert author.stored() == before


def test_a_rollback_that_drops_a_used_field_is_told_to_keep_its_declaration(author):
    with_field = "row: int = 1", 'row: int = 1\n    note: str = ""'
    author.reserve("a")
    author.source = SOURCE.replace("Seat(10)", 'Seat(20, note="aisle")')
    author.reserve("b", *with_field)
    author.source = SOURCE
    refusal = author.refusal()
    assert "no longer has the field 'note'. Run the code that wrote the row" in refusal and "killed" not in refusal
    assert "Only on a sole member that was closed cleanly is it enough to copy that declaration" in refusal
    assert author.reserve("c", *with_field) == (10, 20, 10)


def test_an_edited_index_is_rebuilt_even_if_a_sample_would_miss_the_edit(author, monkeypatch):
    monkeypatch.setattr("tauraft.server.state_machine.replay.edited_indexes.MAX_CHECKED_ROWS", 1)
    author.reserve("a")
    author.reserve("b", *NEW_PRICE)
    with author.start("seat.row)", "seat.price // 10)") as cluster:
        cluster.submit(author.seats.expire("b"))
        assert cluster.query(author.seats.prices()) == (10,)


def test_an_index_function_that_fails_on_old_rows_only_warns(author, caplog):
    author.reserve("a")
    with author.start("seat.row)", "1 // (seat.price - 10))") as cluster:
        assert cluster.query(author.seats.prices()) == (10,)
    assert "does not fit its stored entries" in caplog.text and "were accepted" not in caplog.text


def test_the_advice_for_edited_declarations_works_after_an_edited_handler_was_reported(author):
    with without_closing_snapshots():
        author.reserve("a")
    author.reserve("b", *NEW_PRICE)
    assert "first restore it or accept its rows" in author.refusal(*NEW_TABLE)
    author.file(evidence_file.FILE).unlink()
    author.reserve("b", *NEW_PRICE)
    assert author.reserve("c", *NEW_TABLE) == (20, 20, 10)


@pytest.mark.parametrize("has_backups", [False, True])
def test_the_report_of_an_edited_handler_warns_that_a_backup_makes_the_rows_permanent(author, has_backups):
    (author.directory / "backups/raft-seats").mkdir(parents=True)
    with without_closing_snapshots():
        author.reserve("a")
    with author.start(*NEW_PRICE, backup_url=str(author.directory / "backups") if has_backups else None) as cluster:
        (report,) = [warning for warning in cluster.status().warnings if "was edited" in warning]
    assert ("with your own commands" in report, "before its next snapshot" in report) == (has_backups, not has_backups)


def test_edited_declarations_need_a_snapshot_of_the_plugin_and_no_expected_member(author):
    author.reserve("a")
    assert "expects only one member" in author.refusal(*NEW_TABLE, expect=3)
    with without_closing_snapshots():
        author.reserve("b")
    refusal = author.refusal(*NEW_TABLE)
    assert "killed while the plugin was busy" in refusal and "signals=True" in refusal
    assert author.reserve("c") == (10, 10, 10)


def test_history_and_watches_reach_back_across_edits(author):
    with author.start() as cluster:
        first = cluster.kv.put("a", b"free")
    author.reserve("a", *NEW_PRICE)
    author.reserve("b", *NEW_TABLE)
    with author.start() as cluster, cluster.kv.watch(prefix="", since_revision=first) as watch:
        assert [event.key for _, event in zip("ab", watch, strict=False)] == ["a", "b"]
        assert cluster.kv.get("a", at_revision=first).value == b"free"
        assert list(cluster.as_of(revision=first).sql("SELECT key FROM kv")) == [("a",)]


def test_a_damaged_file_of_recent_changes_costs_only_the_earlier_revisions(author):
    with author.start() as cluster:
        first = cluster.kv.put("a", b"free")
    author.file(recent_changes.FILE).write_bytes(b"damaged")
    with author.start() as cluster:
        assert cluster.kv.get("a").revision == first
        with pytest.raises(tauraft.Compacted):
            cluster.kv.get("a", at_revision=first - 1)


def test_a_member_that_joins_after_an_edit_gets_the_rows_of_the_earlier_code(author, caplog):
    author.reserve("a")
    listen = ["127.0.0.1:0"]
    with author.start(*NEW_PRICE, listen=listen) as first:
        joining = {"folder": "second", "expect": None, "peers": list(first.addresses), "listen": listen}
        assert author.reserve("b", *NEW_PRICE, on_close="leave", **joining) == (10, 20)
    assert "acme.seats" not in caplog.text


@without_closing_snapshots()
def test_a_refused_replay_touches_nothing_and_names_a_way_to_accept_it(author):
    with author.start() as cluster:
        cluster.submit(author.seats.reserve("a"))
        last = cluster.kv.put("later", b"2", if_revision=cluster.kv.put("later", b"1"))
    author.file(evidence_file.FILE).unlink()
    before, edit = author.stored(), ('b"reserved"', 'b"taken"')
    refusal = author.refusal(*edit)
    assert "the rows of tauraft.kv" in refusal and "A handler of acme.seats" in refusal
    assert author.stored() == before
    assert "for the rows of tauraft.kv (1 in" in recover_as_advised(refusal)
    with author.start(*edit) as cluster:
        assert (cluster.kv.get("a").value, cluster.kv.get("later").revision) == (b"taken", last)


@without_closing_snapshots()
def test_a_changed_deadline_is_refused_if_its_timer_writes_to_other_data(author):
    author.source = SOURCE.replace(*EXPIRY_PUTS)
    author.reserve("a")
    before = author.stored()
    assert "the deadlines of timers that write to tauraft.kv" in author.refusal("hours=1", "minutes=30")
    assert author.stored() == before
    assert author.reserve("b") == (10, 10)


@pytest.mark.parametrize(
    ("source", "edit"),
    [(SOURCE, ("hours=1", "hours=2")), (SOURCE.replace(*EXPIRY_PUTS), ("name, 7", "name, 8"))],
    ids=["deadline", "command"],
)
def test_other_changes_of_timers_are_reported_and_can_be_undone(author, caplog, source, edit):
    author.source = source
    with without_closing_snapshots():
        author.reserve("a")
    assert author.reserve("b", *edit) == author.reserve("b", *edit) == author.reserve("b") == (10, 10)
    assert caplog.text.count("gave acme.seats different rows or timers") == 2


@pytest.mark.parametrize("keeps_served_data", [True, False])
def test_both_remedies_work_after_changed_rows_have_reached_other_data(author, caplog, keeps_served_data):
    author.source = SOURCE.replace(*EXPIRY_PUTS)
    with without_closing_snapshots():
        author.reserve("a")
    with author.start(*NEW_PRICE) as cluster:
        cluster.submit(author.seats.expire("a"))
    report, refusal = caplog.text, author.refusal()
    if keeps_served_data:
        assert "the code with which this node last served" in refusal and "first accept its rows" in refusal
        author.file(evidence_file.FILE).unlink()
        author.reserve("b", *NEW_PRICE)
    else:
        assert "Check that data" in recover_as_advised(report)
    with author.start() as cluster:
        assert cluster.kv.get("a").value == (b"20" if keeps_served_data else b"10")


def send_mail(author):
    """Let a reservation enqueue a mail, deliver that mail, and leave the log to be replayed."""
    author.source = SOURCE.replace("Put(name,", 'Enqueue("mails",').replace("import Put", "import Enqueue")
    with without_closing_snapshots(), author.start() as cluster:
        cluster.submit(author.seats.reserve("a"))
        with cluster.queue("mails").claim():
            pass


def test_a_delivered_mail_can_be_reworded_without_a_clean_close(author, caplog):
    send_mail(author)
    with without_closing_snapshots():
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
    with without_closing_snapshots():
        author.reserve("b")
    before = author.stored()
    assert "the rows of tauraft.queues" in author.refusal(*REWORDED)
    assert author.stored() == before


@without_closing_snapshots()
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
@without_closing_snapshots()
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
    with without_closing_snapshots():
        author.reserve("a", max_level=5)
    as_saved_by_0_6_0(author)
    assert author.reserve("b") == (10, 10)
    assert "replaying a log of tauraft 0.6.0 gave tauraft.kv other rows" in caplog.text
    assert author.reserve("c") == (10, 10, 10)


def test_a_directory_of_0_6_0_keeps_its_last_state_instead_of_a_replay_that_differs(author, monkeypatch):
    with without_closing_snapshots(), monkeypatch.context() as earlier_release:
        earlier_release.setattr(ShutdownSequence, "_has_differed", True)
        author.reserve("a", max_level=5)
    as_saved_by_0_6_0(author)
    with author.start(*REWORDED) as cluster:
        assert cluster.kv.get("a").value == b"reserved"


def test_a_last_state_is_deleted_once_a_snapshot_covers_it(author, monkeypatch, tmp_path):
    with without_closing_snapshots(), monkeypatch.context() as earlier_release:
        earlier_release.setattr(ShutdownSequence, "_has_differed", True)
        author.reserve("a")
    author.reserve("b")
    (last_state,) = tmp_path.rglob("last-state")
    with author.start() as cluster:
        assert cluster.query(author.seats.prices()) == (10, 10)
    assert not last_state.exists()
