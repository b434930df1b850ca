"""``Update`` stores what a ``Put`` with all the merged options stores, or leaves the merging to its caller."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron.messages import FindJobs
from tauraft_primitives.cron.options import changed, update_command
from tests.primitives.cron.jobs import START
from tests.primitives.cron.stories import put
from tests.primitives.harness import Harness

LATER = START + timedelta(days=9)
CHANGES = (
    {"spec": "0 7 * * *"}, {"timezone": "Asia/Tokyo"}, {"function": "f"}, {"args": {"a": 1}, "retries": 2},
    {"spec": "@every 1h"}, {"spec": "@daily"}, {"function": None}, {"start": LATER}, {"end": LATER, "start": None},
    {"spec": LATER, "timezone": "Europe/Paris"}, {"timezone": "UTC"}, {"spec": "@hourly"}, {"timeout": timedelta(1)}, {},
)  # fmt: skip


def test_one_update_has_the_effect_of_reading_and_replacing_the_job():
    replicas = merging, replacing = Harness(Cron), Harness(Cron)
    for replica in replicas:
        put(replica, "job", "@daily", function="", timezone="Europe/Berlin")
    for changes in CHANGES:
        assert merging.open().run(update_command("job", changes)).value.is_done
        assert replacing.open().run(changed(replacing.query(FindJobs())[0], changes)).value
        assert merging.fsm(Cron)._require_job("job") == replacing.fsm(Cron)._require_job("job"), changes


@pytest.mark.parametrize(
    ("changes", "is_limited"),
    [
        ({"delivery": "at_most_once"}, False),
        ({"run_on": "all"}, False),
        ({"spec": "@daily"}, False),
        ({"args": {"a": 1}}, True),
    ],
    ids=["contradicts retries", "contradicts the function", "needs a time zone", "does not name the function"],
)
def test_an_update_that_cannot_be_merged_changes_nothing_and_returns_the_job(changes, is_limited):
    replica = Harness(Cron)
    put(replica, "job", timezone="Asia/Tokyo", retries=1)
    answer = replica.open().run(replace(update_command("job", changes), is_limited=is_limited)).value
    assert (answer.is_done, answer.found.job.version, answer.found.job.options.retries) == (False, 1, 1)
