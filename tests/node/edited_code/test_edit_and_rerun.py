"""An author edits a plugin, and starts a cluster of one member again. Its log has effects (SAFETY 113)."""

import pytest

from tauraft.node import evidence_file
from tests.node.edited_code.authors import LOG, NEW_PRICE, NEW_QUERY, NEW_TABLE, REWORDED, Author

pytestmark = pytest.mark.slow


@pytest.fixture
def author(tmp_path, monkeypatch):
    return Author(tmp_path, monkeypatch)


def test_an_edited_body_applies_only_to_new_commands(author, caplog):
    author.reserve("a")
    assert author.reserve("b", *NEW_PRICE) == (10, 20)
    assert author.reserve("c") == (10, 20, 10)
    assert "acme.seats" not in caplog.text


def test_everyday_edits_of_declarations_keep_the_rows(author):
    author.reserve("a")
    for edit in [
        ("seat.row)", "-seat.row)"),
        (LOG, LOG + '    by_name: Index[str, int, str] = Index("log", lambda name: name)\n'),
        NEW_TABLE,
        NEW_QUERY,
        ("row: int = 1", 'row: int = 1\n    note: str = ""'),
        (),
    ]:
        assert author.reserve("b", *edit) == (10, 10)


def test_an_edit_that_would_misread_data_is_refused_and_touches_nothing(author):
    author.reserve("a")
    before = author.stored()
    for *edit, reason in [
        ("price: int", "cost: int", "was 'price' and is now 'cost'"),
        ("Table[int, str]", "Table[int, bytes]", "was str and is now bytes"),
        ("row: int = 1", "row: int = 2", "was 1 and is now 2"),
    ]:
        refusal = author.refusal(*edit)
        assert reason in refusal and "reset-plugin" in refusal
    assert author.stored() == before


def test_a_changed_default_of_a_pending_timer_is_refused_at_each_start(author):
    author.reserve("a")
    for _ in range(2):
        refusal = author.refusal("fee: int = 0", "fee: int = 5")
        assert "(timers: 1)" in refusal and "was 0 and is now 5" in refusal and "reset-plugin" in refusal
    author.reserve("b")


def test_history_and_watches_reach_back_across_edits(author):
    with author.start() as cluster:
        first = cluster.kv.put("a", b"free")
    author.reserve("a", *REWORDED)
    author.reserve("b", *NEW_QUERY)
    with author.start() as cluster, cluster.kv.watch(prefix="", since_revision=first) as watch:
        assert [event.key for _, event in zip("ab", watch, strict=False)] == ["a", "b"]
        assert (cluster.kv.get("a", at_revision=first).value, cluster.kv.get("a").value) == (b"free", b"taken")
        assert list(cluster.as_of(revision=first).sql("SELECT key FROM kv")) == [("a",)]


def test_a_member_that_joins_after_an_edit_gets_the_rows_of_the_earlier_code(author, caplog):
    author.reserve("a")
    listen = ["127.0.0.1:0"]
    with author.start(*NEW_PRICE, listen=listen) as first:
        joining = {"folder": "second", "expect": None, "peers": list(first.addresses), "listen": listen}
        assert author.reserve("b", *NEW_PRICE, on_close="leave", **joining) == (10, 20)
    assert "acme.seats" not in caplog.text


def test_a_node_saves_neither_digests_nor_a_snapshot_for_a_later_replay(author):
    author.reserve("a")
    author.reserve("b")
    assert not list(author.directory.rglob(evidence_file.FILE)) and not list(author.file("snapshots").iterdir())
