"""The history of a table that a member's code lacks is complete once the member has the code (SAFETY 116)."""

import pytest
import trio

from tauraft.errors import Refused, TauraftError
from tauraft.limits import SQL_MEMORY_BYTES
from tauraft.server.sql import history
from tauraft.server.sql.process import DatabaseProcess
from tests.server.sql.recorded_machine import desk_at
from tests.server.state_machine.effects.mixed_code import Club, Members, Note, WithNotes, restarted

NOTES = "SELECT key_0, key_1, text, tags FROM test_club_notes ORDER BY ALL"
CHANGES = "SELECT value ->> 'text' FROM history WHERE view = 'test_club_notes' ORDER BY revision"


def write(members, key, row):
    """Let the other member lead for one write, and return its revision."""
    members.swap()
    members.act(lambda fsm: fsm.notes.pop(key) if row is None else fsm.notes.update({key: row}))
    members.swap()
    return members.machine.state.revision


def deploy(desk, code):
    trio.run(desk.recorder.flush)
    desk.recorder.close()
    desk.replica.machine = restarted(desk.replica.machine, code)
    desk.recorder = desk.make()
    trio.run(desk.recorder.open)


@pytest.mark.parametrize("is_sealed", [False, True], ids=["text", "parquet"])
def test_changes_that_old_code_has_recorded_can_be_queried_after_the_deployment(tmp_path, is_sealed):
    members = Members(Club, WithNotes)
    with desk_at(tmp_path, replica=members) as desk:
        first = write(members, ("a", 1), Note("one", (1, 2)))
        assert desk.ask("SELECT count(*) FROM test_club_emails") == [(0,)]
        second = write(members, ("a", 1), Note("two"))
        write(members, ("b", 2), Note("x" * (200_000 if is_sealed else 1)))
        write(members, ("b", 2), None)
        with pytest.raises(Refused, match="test_club_notes does not exist"):
            desk.ask(NOTES)
        assert any(tmp_path.glob("*.parquet")) == is_sealed
        deploy(desk, WithNotes)
        write(members, ("a", 1), Note("three"))
        assert desk.ask(NOTES) == [("a", 1, "three", [])]
        assert desk.ask(NOTES, as_of=first) == [("a", 1, "one", [1, 2])]
        assert desk.ask(NOTES, as_of=second) == [("a", 1, "two", [])]
        assert [text and text[:5] for (text,) in desk.ask(CHANGES)] == [
            "one",
            "two",
            "x" * (1 + 4 * is_sealed),
            None,
            "three",
        ]


def test_encoded_changes_in_a_file_whose_metadata_lacks_them_stay_in_the_history(tmp_path, monkeypatch):
    members = Members(Club, WithNotes)
    with desk_at(tmp_path, replica=members) as desk:
        revisions = []
        for tag in (history.ENCODED_TAG, "other.", history.ENCODED_TAG):  # 0.11.0 seals without tags after a rollback
            monkeypatch.setattr(history, "ENCODED_TAG", tag)
            revisions.append(write(members, ("a", len(revisions)), Note("x" * 200_000)))
            deploy(desk, Club)
        deploy(desk, WithNotes)
        assert len(list(tmp_path.glob("*.parquet"))) == 3
        found = desk.ask("SELECT revision FROM history WHERE view = 'test_club_notes' ORDER BY revision")
        assert [revision for (revision,) in found] == revisions


def test_loading_reads_no_values_of_a_sealed_file_without_encoded_changes(tmp_path):
    members = Members(WithNotes, WithNotes)
    with desk_at(tmp_path, replica=members) as desk:
        write(members, ("a", 1), Note("x" * 200_000))
        deploy(desk, WithNotes)
        (sealed,) = tmp_path.glob("*.parquet")
        sealed.write_bytes(sealed.read_bytes().replace(b"\x1f\x8b", b"\0\0"))  # this damages the compressed values
        assert desk.ask("SELECT count(*) FROM test_club_notes") == [(1,)]
        with pytest.raises(TauraftError):
            desk.ask(CHANGES)


@pytest.mark.slow
def test_the_sql_process_returns_encoded_changes_and_shows_their_replacements():
    database = DatabaseProcess(None, SQL_MEMORY_BYTES)
    try:
        database.load_changes(b'1\t2\tview\t{"#encoded":"AQ=="}\t\t3\n')
        assert [list(one) for one in database.next_encoded({"view": "a.b"})] == [
            [1, 2, "view", '{"#encoded":"AQ=="}', None, "3", None, None]
        ]
        assert not database.next_encoded({"view": "a.b"})
        database.load_decoded(b"1\t2\tview\t1\t\t3\n")
        database.set_history([])
        assert not database.next_encoded({"view": "a.b"})
    finally:
        database.close()
