"""Tests that a value of one release survives in another, for random compatible types. Covers: SAFETY 115."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from enum import Enum
from functools import cache
from random import Random

import pytest

from tauraft.fsm.codecs.overwriting import has_unknown_fields, pack_over
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.codecs.tolerant import tolerant_codec
from tauraft.fsm.codecs.unknown_fields import without_unknown_fields
from tauraft.fsm.declarations.compatibility import describe, merge
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.fsm.tables.kept import KeptRow, readable, stored_codec
from tests.fsm.codecs.edited_types import edited_type


@cache
def exchanges(seed):
    """Return (the writer's codec, the reader's codec, some written values), in both directions."""
    random, found = Random(seed), []
    for _ in range(12):
        pair = edited_type(random)
        try:
            schemas = [schema_of(release.hint) for release in pair]
        except TypeError as error:
            if "must be hashable" in str(error):  # a set of mappings
                continue
            raise
        for side in (0, 1):
            merge(describe(schemas[side]), describe(schemas[1 - side]), "row")
            writer, reader = (stored_codec(schemas[one], is_key=False) for one in (side, 1 - side))
            found.append((writer, reader, [pair[side].make(random) for _ in range(6)]))
    return found


def agrees(seen, written):
    """Return whether ``seen`` has what was written, in every field that both releases declare."""
    if is_dataclass(written):
        names = {one.name for one in fields(seen)} & {one.name for one in fields(written)}
        return type(seen).__name__ == type(written).__name__ and all(
            agrees(getattr(seen, name), getattr(written, name)) for name in names
        )
    if isinstance(written, Mapping):
        return seen.keys() == written.keys() and all(agrees(seen[key], written[key]) for key in written)
    if isinstance(written, frozenset):
        return len(seen) == len(written) and all(any(agrees(one, other) for one in seen) for other in written)
    if isinstance(written, tuple):
        return len(seen) == len(written) and all(map(agrees, seen, written))
    return seen.value == written.value if isinstance(written, Enum) else repr(seen) == repr(written)


@pytest.mark.parametrize("seed", range(8))
def test_a_row_of_another_release_encodes_to_its_stored_bytes_and_is_never_misread(seed):
    outcomes = Counter()
    for writer, reader, values in exchanges(seed):
        encoded = list(map(writer.encode, values))
        for rows in (list(map(reader.decode, encoded)), reader.decode_all(encoded)):
            assert list(map(reader.encode_accepted, rows)) == encoded
            for row, written in zip(rows, values, strict=True):
                outcome = "plain" if type(row) is not KeptRow else "unreadable" if row.why else "kept"
                assert outcome == "unreadable" or agrees(readable("rows", row), written)
                outcomes[outcome] += 1
    assert len(outcomes) == 3


@pytest.mark.parametrize("seed", range(8))
def test_a_row_that_older_code_writes_back_or_rebuilds_keeps_its_unknown_fields(seed):
    checked = 0
    for writer, reader, values in exchanges(seed):
        for data in map(writer.encode, values):
            schema, row, stored = reader.schema, reader.decode(data), unpack_bytes(data)
            if not has_unknown_fields(schema, stored) or row.why:
                continue
            rebuilt = tolerant_codec(schema, keeps_unknown=False, freezes=True).decode(data)
            copies = [row.value, without_unknown_fields(row.value), rebuilt]
            results = [pack_over(schema, copy, stored) for copy in copies]
            results.append(pack_over(schema, replace(row.value) if is_dataclass(row.value) else row.value, None))
            for packed in results:
                again = writer.decode(pack_bytes(packed))
                if type(again) is KeptRow and "relies on a default" in again.why:
                    continue  # the newer class has lost the default of a field that the older one left out
                assert writer.encode(readable("rows", again)) == data
                checked += 1
    assert checked
