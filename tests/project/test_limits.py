"""Tests that the size limits are consistent: whatever one layer accepts must fit into every later layer."""

from __future__ import annotations

import msgpack

from tauraft import limits
from tauraft.client.acknowledging import ACKNOWLEDGE_EVERY
from tauraft.core.messages import Append, Entry, EntryKind, Member
from tauraft.limits import WRAPPING_BYTES
from tauraft.protocol import Answer, AnswerKind, Events, Submit, encode
from tauraft.server.replica import wire
from tauraft.server.state_machine.batch import Item, encode_batch, pack_item
from tauraft.transport.frames import packed

LARGEST = (1 << 63) - 1
PEER = "12D3KooW" + "x" * 44


def test_name_value_and_page_limits_fit_within_the_command_and_answer_limits() -> None:
    assert limits.MAX_NAME_BYTES < limits.MAX_KEY_BYTES
    assert limits.MAX_VALUE_BYTES < limits.MAX_BATCH_BYTES < limits.MAX_COMMAND_BYTES
    assert limits.PAGE_BYTES + limits.MAX_VALUE_BYTES < limits.MAX_ANSWER_BYTES
    assert limits.MAX_RESULT_BYTES < limits.MAX_ANSWER_BYTES


def test_a_client_within_its_own_limit_stays_below_the_limit_on_unacknowledged_answers() -> None:
    assert limits.MAX_UNANSWERED + ACKNOWLEDGE_EVERY < limits.MAX_OUTSTANDING


def test_the_largest_command_fits_an_entry_and_the_entry_a_frame_to_another_replica() -> None:
    kept = [LARGEST] * limits.MAX_OUTSTANDING
    item = Item(LARGEST, LARGEST, LARGEST, LARGEST, bytes(limits.MAX_COMMAND_BYTES), kept=kept)
    data = encode_batch(LARGEST, LARGEST, PEER, [item])
    assert len(data) <= limits.MAX_ENTRY_BYTES
    member = Member(PEER, LARGEST)
    entry = Entry(LARGEST, LARGEST, EntryKind.BATCH, data)
    append = Append(member, member, LARGEST, bytes(64), LARGEST, LARGEST, (entry,), LARGEST, LARGEST)
    assert len(wire.encode_message(append)) <= limits.MAX_FRAME_BYTES
    assert len(wire.pack(wire.FORWARD, [pack_item(item)])) <= limits.MAX_FRAME_BYTES


def test_the_largest_messages_of_clients_and_to_them_fit_a_frame() -> None:
    for message in (
        Submit(
            LARGEST, LARGEST, LARGEST, LARGEST, bytes(limits.MAX_COMMAND_BYTES), (LARGEST,) * limits.MAX_OUTSTANDING
        ),
        Answer(LARGEST, LARGEST, LARGEST, AnswerKind.VALUE, bytes(limits.MAX_ANSWER_BYTES)),
        Events(LARGEST, LARGEST, LARGEST, bytes(limits.MAX_EVENTS_BYTES)),
    ):
        assert len(encode(message)) <= limits.MAX_FRAME_BYTES


def test_the_largest_command_fits_a_row_and_the_largest_row_fits_a_watch_event() -> None:
    """A timer's row holds the command that it runs."""
    assert limits.MAX_COMMAND_BYTES + 4 * limits.MAX_NAME_BYTES <= limits.MAX_ROW_BYTES
    row = bytes(limits.MAX_ROW_BYTES)
    change = msgpack.packb([[False, True, LARGEST, LARGEST, LARGEST, [[bytes(limits.MAX_KEY_BYTES), row, row]]]])
    assert len(change) <= limits.MAX_EVENTS_BYTES
    assert limits.MAX_ROW_BYTES + limits.MAX_KEY_BYTES + WRAPPING_BYTES < limits.MAX_ANSWER_BYTES


def test_the_largest_frame_fits_its_length_field_and_two_fit_the_send_queue() -> None:
    frame = packed(bytes(limits.MAX_FRAME_BYTES))
    assert int.from_bytes(frame[1:4], "big") == limits.MAX_FRAME_BYTES
    assert 2 * len(frame) <= limits.MAX_QUEUED_BYTES


def test_a_snapshot_chunk_fits_a_bulk_frame() -> None:
    piece = wire.pack(wire.CHUNK, [bytes(32), LARGEST, bytes(limits.SNAPSHOT_PIECE_BYTES)])
    assert len(piece) <= limits.MAX_BULK_FRAME_BYTES
