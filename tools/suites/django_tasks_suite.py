"""Runs Django's task backend tests against ``TauraftBackend``. The package ``tasks`` is part of Django's test suite.

The tests are written for ``DummyBackend``, which only stores tasks, and ``ImmediateBackend``, which runs them at once.
``Keeping`` and ``Working`` replace these two backends, and do the same through the cluster.

On Django 5.2, the package ``django-tasks`` provides the task modules. This module aliases them as ``django.tasks``.
"""

import logging
import sys
from importlib import import_module

import django

if django.VERSION < (6, 0):
    from django_tasks import exceptions

    exceptions.InvalidTask = exceptions.InvalidTaskError
    exceptions.InvalidTaskBackend = exceptions.InvalidTaskBackendError
    logging.getLogger("django_tasks").parent = logging.getLogger("django.tasks")
    for name in ("signals", "backends.dummy", "backends.immediate"):
        import_module(f"django_tasks.{name}")
    for name in [name for name in sys.modules if name.partition(".")[0] == "django_tasks"]:
        sys.modules[name.replace("django_tasks", "django.tasks")] = sys.modules[name]

from django.tasks.backends import dummy, immediate

from tauraft_integrations.django.tasks import TauraftBackend


class Keeping(TauraftBackend):
    def __init__(self, alias, params):
        super().__init__(alias, params)
        self._ids = []

    def enqueue(self, task, args, kwargs):
        result = super().enqueue(task, args, kwargs)
        self._ids.append(result.id)
        return result

    @property
    def results(self):
        return [self.get_result(result_id) for result_id in self._ids]

    def clear(self):
        self._ids.clear()
        self.cluster.kv.delete(prefix=self._name(""))


class Working(TauraftBackend):
    def enqueue(self, task, args, kwargs):
        self.cluster.queue(self._name(task.queue_name)).purge()  # removes tasks that earlier tests left in the queue
        result = super().enqueue(task, args, kwargs)
        self.run(self.claim(task.queue_name, timeout=0), "worker")
        result.refresh()
        return result


dummy.DummyBackend, immediate.ImmediateBackend = Keeping, Working

# The test modules import the two backends, so they must be imported after the replacement above.
from tasks.test_dummy_backend import DummyBackendTestCase, DummyBackendTransactionTestCase  # noqa: E402
from tasks.test_immediate_backend import ImmediateBackendTestCase, ImmediateBackendTransactionTestCase  # noqa: E402
from tasks.test_tasks import TaskTestCase  # noqa: E402

CASES = (
    DummyBackendTestCase, DummyBackendTransactionTestCase, ImmediateBackendTestCase,
    ImmediateBackendTransactionTestCase, TaskTestCase,
)  # fmt: skip
