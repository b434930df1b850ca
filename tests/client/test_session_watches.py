"""Tests step by step how a session starts its watches, and continues them on another link or in the next session."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tauraft import errors
from tauraft.client.leader_contact import CUT_OFF_AFTER_NS, PROBE_EVERY_NS
from tauraft.fsm.codecs.caller_types import layout_of
from tauraft.fsm.codecs.codec import compile_codec
from tauraft.fsm.packing import pack_bytes
from tauraft.protocol import PROBE, PROBE_ANSWER, Events, Response, Watch, Watching, WatchStart, encode_records
from tests.client.manual_session import TTL_NS, ManualSession
from tests.watch.board import BOARD, Note
from tests.watch.roamer import Watched
from tests.watch.simulated_watches import request


def start_watch(client: ManualSession, **options: Any) -> Watched:
    """Start a watch, which the replica registers at revision 10."""
    watched = Watched(replace(request(), **options))
    client.session.watch(watched.subscription, lambda error: None)
    client.session.received(Watching(watched.subscription.number, 10, 1, b"c"))
    return watched


def test_a_closing_session_refuses_a_new_watch() -> None:
    client = ManualSession().open()
    client.session.close(lambda: None)
    with pytest.raises(errors.AlreadyClosed):
        start_watch(client)
    assert not client.sent(Watch)


def test_a_session_past_its_deadline_refuses_a_new_watch_before_its_timer_fires() -> None:
    client = ManualSession().open()
    client.now_ns += TTL_NS
    with pytest.raises(errors.SessionLost):
        start_watch(client)
    assert not client.sent(Watch)


def test_an_idle_watch_resumes_at_its_last_bookmark() -> None:
    """An older revision may have left the change log, and the watch would then have to load the whole state."""
    client = ManualSession().open()
    watched = start_watch(client)
    client.session.received(Events(watched.subscription.number, 500, 2, encode_records([])))
    client.session.link_down()
    client.session.link_up(client)
    _, resumed = client.sent(Watch)
    assert (resumed.start, resumed.cluster_id, resumed.since) == (WatchStart.CURSOR, b"c", 500)


def test_a_watch_stays_cut_off_until_the_next_session_reaches_a_leader() -> None:
    client: ManualSession = ManualSession(on_lost=lambda: client.begin_next_session()).open()
    watched = start_watch(client)
    client.advance(TTL_NS)
    client.open(session_id=8)
    assert watched.subscription.is_cut_off
    client.session.received(PROBE_ANSWER)
    assert not watched.subscription.is_cut_off


def test_a_watch_that_starts_during_a_known_outage_is_cut_off_at_once() -> None:
    client = ManualSession().open()
    start_watch(client)
    client.advance(PROBE_EVERY_NS + CUT_OFF_AFTER_NS)
    assert start_watch(client).subscription.is_cut_off


def test_a_bookmark_between_the_parts_of_a_frame_neither_reports_progress_nor_drops_rows() -> None:
    client = ManualSession().open()
    watched = start_watch(client, with_progress=True)
    first = (False, False, 11, None, 0, [[pack_bytes("a"), None, None]])
    last = (False, True, 11, None, 0, [[pack_bytes("b"), None, None]])
    for revision, records in [(10, [first]), (10, []), (11, [last])]:
        client.session.received(Events(watched.subscription.number, revision, 2, encode_records(records)))
    watched.read()
    assert [[change.key for change in frame.changes] for frame in watched.seen] == [["a", "b"]]


def test_probing_stops_when_the_only_watch_ends_because_of_its_key_type() -> None:
    client = ManualSession().open()
    watched = start_watch(client, low=pack_bytes("a"))
    layouts = [layout_of(compile_codec(kind, BOARD).schema) for kind in (int, Note)]
    client.session.received(Response(watched.subscription.number, 1, pack_bytes(layouts)))
    with pytest.raises(errors.InvalidCommand):
        watched.read()
    client.advance(PROBE_EVERY_NS)
    assert PROBE not in client.sent(object)
