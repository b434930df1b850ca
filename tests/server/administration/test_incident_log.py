"""Tests that clients cannot fill a member's memory, or an operator's terminal, with their incidents."""

import trio

from tauraft.server.administration.examination import KEPT_NS, MAX_CHARACTERS, MAX_INCIDENTS, IncidentLog


def test_incidents_are_limited_in_number_length_and_age():
    now_ns = 0
    log = IncidentLog(lambda: now_ns)
    for number in range(MAX_INCIDENTS + 1):
        trio.run(log.add, {"process": str(number), "kind": "", "text": "x" * 9_999, "remedy": "a\x1b\nb", "age_ns": -1})
    assert len(log.recent()) == MAX_INCIDENTS
    assert log.recent()[0] == {"process": "1", "text": "x" * MAX_CHARACTERS, "remedy": "ab", "age_s": 0}
    now_ns = KEPT_NS
    assert not log.recent()
