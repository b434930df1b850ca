"""Tests schedule specs as people type them: a variant either means the same as its clean form, or is refused."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tauraft.errors import InvalidSpec
from tauraft_primitives.cron.specs import read_spec


@pytest.mark.parametrize(
    ("typed", "clean"),
    [
        ("0 3 * * Monday", "0 3 * * 1"),
        ("0 3 * * mon-Friday", "0 3 * * 1-5"),
        ("0 3 1 January,jul *", "0 3 1 1,7 *"),
        ("0 0 3 * * Sunday#2", "0 0 3 * * 0#2"),
        ('"0 3 * * *"\r\n', "0 3 * * *"),
        ("@Hourly", "@hourly"),
        ("@Every 5s", "@every 5s"),
        ("@every 5 minutes", "@every 5m"),
        ("@every 1h 30min", "@every 90m"),
        ("@every 2 weeks", "@every 14d"),
    ],
)
def test_it_means_the_same_as_the_clean_form(typed: str, clean: str) -> None:
    assert replace(read_spec(typed), text=clean) == read_spec(clean)


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("0 22-2 * * *", "the hour 22-2 goes backwards"),
        ("0 3 * * SAT, SUN", "there is a space inside one of its fields"),
        ("0 3 * * * 2027", "a cron line has no year"),
        ("0 3 * * Mondy", "the day-of-week Mondy is invalid"),
        ("0 61 3 * * *", "the minute 61 is invalid"),
        ("@every 5", "expected a form like '@every 30s'"),
        ("@every5s", "expected a form like '@every 30s'"),
        ("@every s", "expected a form like '@every 30s'"),
    ],
)
def test_what_can_mean_something_else_is_refused_and_the_error_says_why(typed: str, said: str) -> None:
    with pytest.raises(InvalidSpec, match=said):
        read_spec(typed)
