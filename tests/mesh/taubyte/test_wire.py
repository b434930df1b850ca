"""The parser of Taubyte's frames accepts what the format allows, and refuses everything else with a clear error."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

pytest.importorskip("cbor2", reason="needs the extra tauraft[libp2p]")

import cbor2

from tauraft.errors import InvalidCommand, TooLarge
from tauraft.limits import MAX_DEPTH, MAX_NAME_BYTES, MAX_VALUE_BYTES
from tauraft.server.mesh.taubyte import wire
from tests.mesh.taubyte.peer import header, request, sealed


def test_an_answer_is_a_header_and_a_map() -> None:
    assert wire.encode_answer({"success": True}).hex() == "01ec0100000a0000000000000000" + "a16773756363657373f5"


def test_a_request_has_its_name_and_body_under_integer_keys() -> None:
    assert wire.decode_request(bytes.fromhex("a2 10 63676574 1840 a1 636b6579 616b")) == ("get", {"key": "k"})


@pytest.mark.parametrize("decoded", [{16: "keys"}, {16: "keys", 64: None}])
def test_a_missing_or_null_body_is_empty(decoded: Any) -> None:
    assert wire.decode_request(cbor2.dumps(decoded)) == ("keys", {})


def test_the_largest_sealed_set_is_within_the_limit() -> None:
    body = {"key": "k" * MAX_NAME_BYTES, "value": bytes(MAX_VALUE_BYTES), "timeout": 5000.0}
    frame = request("set", sealed(bytes(32), body))
    assert wire.request_length(frame[:14]) == len(frame) - 14


@pytest.mark.parametrize("length", [wire.MAX_REQUEST_BYTES + 1, 2**63, 2**64 - 1])
def test_a_long_request_is_refused_by_its_header(length: int) -> None:
    with pytest.raises(TooLarge, match=str(length)):
        wire.request_length(header(length))


@pytest.mark.parametrize(("offset", "problem"), [(0, "begin with"), (1, "begin with"), (3, "version"), (4, "type")])
def test_a_header_of_another_format_is_refused(offset: int, problem: str) -> None:
    changed = bytearray(header(1))
    changed[offset] += 1
    with pytest.raises(InvalidCommand, match=problem):
        wire.request_length(bytes(changed))


MALFORMED = {
    "empty": (b"", "ends in the middle"),
    "trailing bytes": (b"\xa0\x00", "2 were sent"),
    "huge string": (b"\x5b" + b"\xff" * 8, "9 were sent"),
    "huge array": (b"\x9b" + b"\xff" * 8, "ends in the middle"),
    "deep arrays": (b"\x81" * 100_000 + b"\x00", "nested"),
    "deep indefinite maps": (b"\xbf" * 100_000, "nested"),
    "many empty maps": (b"\x9a" + (10**6).to_bytes(4, "big") + b"\xa0" * 10**6, "items"),
    "many empty chunks": (b"\x5f" + b"\x40" * 10**6 + b"\xff", "items"),
    "regular expression": (b"\xa1\x10\xd8\x23\x61a", "tags"),
    "big number": (cbor2.dumps({16: 2**70}), "tags"),
    "stray break": (b"\x81\xff", "not valid"),
    "invalid UTF-8": (b"\xa1\x10\x61\xff", "not valid"),
    "not a map": (b"\x80", "expected a CBOR map"),
    "text keys": (cbor2.dumps({"16": "get"}), "integer key 16"),
    "body is a list": (cbor2.dumps({16: "get", 64: []}), "integer key 64"),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_a_malformed_request_is_refused_with_its_reason(case: str) -> None:
    payload, reason = MALFORMED[case]
    with pytest.raises(InvalidCommand, match=reason):
        wire.decode_request(payload)


def test_nesting_is_accepted_up_to_the_limit() -> None:
    assert wire.decode_map(b"\xa1\x00" * MAX_DEPTH + b"\x00")
    with pytest.raises(InvalidCommand, match="nested"):
        wire.decode_map(b"\xa1\x00" * (MAX_DEPTH + 1) + b"\x00")


def test_a_list_of_a_thousand_peers_is_accepted() -> None:
    body = {"start": 1, "seenAt": {f"peer {number}": number for number in range(1_000)}}
    assert wire.decode_request(request("exchangePeers", body)[14:]) == ("exchangePeers", body)


def _random_item(random: Random, depth: int, is_map: bool = False) -> tuple[Any, bytes]:
    """Return a value and an encoding of it, in which each container or string may have an indefinite length."""
    kind = 5 if is_map else random.randrange(6 if depth else 4)
    is_indefinite = random.random() < 0.3
    if kind == 0:
        value: Any = random.choice([None, True, False, 1.5, 1e300, random.random()])
        return value, cbor2.dumps(value, canonical=random.random() < 0.5)
    if kind == 1:
        value = random.choice([1, -1]) * random.getrandbits(random.choice([4, 8, 16, 32, 64]))
        return value, cbor2.dumps(value)
    if kind in (2, 3):
        data = random.randbytes(random.choice([0, 3, 30, 300]))
        value = data if kind == 2 else data.decode("latin-1")
        if is_indefinite:
            return value, bytes([kind << 5 | 31]) + cbor2.dumps(value[:2]) + cbor2.dumps(value[2:]) + b"\xff"
        return value, cbor2.dumps(value)
    items = [_random_item(random, depth - 1) for _ in range(random.randrange(4))]
    if kind == 4:
        value, inner = [item for item, _ in items], b"".join(data for _, data in items)
    else:
        value = {number: item for number, (item, _) in enumerate(items)}
        inner = b"".join(bytes([number]) + data for number, (_, data) in enumerate(items))
    return value, bytes([kind << 5 | 31]) + inner + b"\xff" if is_indefinite else bytes(
        [kind << 5 | len(items)]
    ) + inner


def test_random_maps_are_decoded_and_their_prefixes_are_refused() -> None:
    random = Random(1)
    for _ in range(2_000):
        value, data = _random_item(random, 4, is_map=True)
        assert wire.decode_map(data) == value
        with pytest.raises(InvalidCommand):
            wire.decode_map(data[: random.randrange(len(data))])


def test_damaged_maps_are_either_refused_or_decoded_as_cbor2_decodes_them() -> None:
    random, accepted, rounds = Random(2), 0, 10_000
    for _ in range(rounds):
        data = bytearray(_random_item(random, 3, is_map=True)[1])
        for _ in range(random.randint(1, 3)):
            start = random.randrange(len(data) + 1)
            data[start : start + random.randrange(2)] = random.randbytes(random.randrange(2))
        try:
            decoded = wire.decode_map(bytes(data))
        except InvalidCommand:
            continue
        accepted += 1
        assert repr(decoded) == repr(cbor2.loads(data) or {})
    assert rounds // 10 < accepted < rounds // 2
