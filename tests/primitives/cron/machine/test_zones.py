"""Tests the time zone rules that clients send. Valid rules must match ``zoneinfo``, and invalid ones are refused."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from io import BytesIO
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, strategies as st

from tauraft.errors import InvalidCommand
from tauraft_plugins.cron import Cron
from tauraft_plugins.cron.machine.zones import HEADER, MAX_TRANSITIONS, TYPE, Zone
from tauraft_primitives.cron.messages import Declare, Schedule
from tauraft_primitives.cron.specs import read_spec, read_zone
from tests.primitives.harness import Harness

pytestmark = pytest.mark.untimed

# These zones cover daylight saving in both hemispheres, offsets of half an hour, a skipped day, negative daylight
# saving, TZif footers with hours outside 0 to 24, and no daylight saving at all.
ZONES = (
    "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Pacific/Chatham", "Pacific/Apia", "Europe/Dublin", "America/Nuuk",
    "Africa/Casablanca", "Asia/Gaza", "Asia/Kathmandu", "America/Caracas", "Antarctica/Troll", "Etc/GMT+5",
)  # fmt: skip
BERLIN = read_zone("Europe/Berlin")[0]
FOOTER = b"\nCET-1CEST,M3.5.0,M10.5.0/3\n"


@pytest.mark.slow
@pytest.mark.parametrize("name", ZONES)
def test_a_zone_has_the_offsets_that_python_gives_it(name: str) -> None:
    rules = read_zone(name)[0]
    ours, theirs = Zone(rules), ZoneInfo.from_file(BytesIO(rules))
    begin = datetime(2006, 1, 1, tzinfo=UTC)
    days = [begin + timedelta(days=days) for days in range(0, 365 * 34, 10)]
    changes = [a for a, b in pairwise(days) if a.astimezone(theirs).utcoffset() != b.astimezone(theirs).utcoffset()]
    around = [change + timedelta(minutes=30 * halves) for change in changes[::7] for halves in range(-48, 12 * 48)]
    for at in (*days, *around):
        assert at.astimezone(ours).replace(tzinfo=None) == at.astimezone(theirs).replace(tzinfo=None), at
        for fold in (0, 1):
            local = at.replace(tzinfo=ours, fold=fold)
            assert local.utcoffset() == local.replace(tzinfo=theirs).utcoffset(), local


def rules_of(
    times: tuple[int, ...] = (0, 10),
    types: bytes = b"\0\1",
    offsets: tuple[int, ...] = (0, 3_600),
    *,
    footer: bytes = FOOTER,
    leap_seconds: int = 0,
) -> bytes:
    head = HEADER.pack(b"TZif", b"2", 0, 0, 0, 0, 1, 1) + TYPE.pack(0, 0, 0) + b"\0"
    head += HEADER.pack(b"TZif", b"2", 0, 0, leap_seconds, len(times), len(offsets), 4)
    body = b"".join(time.to_bytes(8, "big", signed=True) for time in times) + types
    return (
        head
        + body
        + b"".join(TYPE.pack(offset, 0, 0) for offset in offsets)
        + b"AAA\0"
        + bytes(12 * leap_seconds)
        + footer
    )


@pytest.mark.parametrize(
    "rules",
    [
        rules_of(types=b"\0\2"),
        rules_of(times=(10, 0)),
        rules_of(times=(-(1 << 62), 0)),
        rules_of(times=tuple(range(MAX_TRANSITIONS + 1)), types=bytes(MAX_TRANSITIONS + 1)),
        rules_of(offsets=(0, 86_400)),
        rules_of((), b"", ()),
        rules_of(leap_seconds=1),
        rules_of(footer=b""),
        rules_of(footer=FOOTER + b"more"),
        rules_of(footer=b"\nCET-1CEST,M13.5.0,M10.5.0/3\n"),
        rules_of(footer=b"\nCET-1CEST,J400,J1\n"),
        rules_of(footer=b"\nCET-24\n"),
        rules_of()[:60],
        b"TZif2",
        b"TZif1" + rules_of()[5:],
    ],
)
def test_declare_refuses_malformed_time_zone_rules(rules: bytes) -> None:
    schedule = Schedule("0 3 * * *", calendar=read_spec("0 3 * * *").calendar, timezone="Made/Up", zone=rules)
    declared = Harness(Cron).open().run(Declare("job", schedule))
    with pytest.raises(InvalidCommand, match="rules of the time zone"):
        _ = declared.value


@pytest.mark.parametrize(
    ("footer", "summer"),
    [
        (b"\nAAA0BBB,J60,J61\n", datetime(2028, 3, 1, 12)),
        (b"\nAAA0BBB,J60,J61\n", datetime(2027, 3, 1, 12)),
        (b"\nAAA0BBB,59,60\n", datetime(2028, 2, 29, 12)),
        (b"\nAAA0BBB,59,60\n", datetime(2027, 3, 1, 12)),
        (b"\nAAA0BBB,M12.5.0/0,M1.1.0/0\n", datetime(2028, 1, 1, 12)),
    ],
)
def test_tzif_footer_rules_give_the_right_dst_dates(footer: bytes, summer: datetime) -> None:
    zone = Zone(rules_of(footer=footer))
    assert summer.replace(tzinfo=zone).utcoffset() == timedelta(hours=1)
    assert (summer + timedelta(days=20)).replace(tzinfo=zone).utcoffset() == timedelta(0)


@given(
    st.lists(st.tuples(st.integers(0, len(BERLIN) - 1), st.integers(0, 255)), min_size=1, max_size=4),
    st.datetimes(datetime(1, 1, 3), datetime(9999, 12, 28)),
)
def test_corrupted_zone_data_is_refused_or_gives_valid_offsets(changes: list[tuple[int, int]], at: datetime) -> None:
    rules = bytearray(BERLIN)
    for place, value in changes:
        rules[place] = value
    try:
        zone = Zone(bytes(rules))
    except ValueError:
        return
    offset = at.replace(tzinfo=zone).utcoffset()
    assert offset is not None and abs(offset) < timedelta(days=1)
    assert at.replace(tzinfo=UTC).astimezone(zone).utcoffset() is not None
