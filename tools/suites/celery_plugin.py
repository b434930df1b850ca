"""A pytest plugin that runs Celery's tests of ``celery.beat.Scheduler`` against ``TauraftScheduler``.

Those tests create many schedulers and never close them, so this plugin resigns their leadership after each test.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import celery.beat
import pytest

from tauraft_integrations.celery import TauraftScheduler
from tauraft_integrations.clusters import cluster_at

made: list[TauraftScheduler] = []


class Scheduler(TauraftScheduler):
    def __init__(self, app: Any, *arguments: Any, **options: Any) -> None:
        app.conf.tauraft = os.environ["SUITE_URI"]
        super().__init__(app, *arguments, **options)
        made.append(self)


celery.beat.Scheduler = Scheduler
# Start the cluster object now. If a test started it, Celery's fixtures would report its threads as leaked.
cluster_at(os.environ["SUITE_URI"])


@pytest.fixture(autouse=True)
def _closed() -> Iterator[None]:
    yield
    while made:
        scheduler = made.pop()
        term, scheduler._term = scheduler._term, None
        if term is not None:
            for entry in scheduler._cluster.kv.keys(f"{scheduler._name}/"):
                scheduler._cluster.kv.delete(entry)
            term.resign()
