"""The Django application's task. As a program, this enqueues the test's items if they are new, and runs the worker."""

from contextlib import closing
from pathlib import Path

import django
from django.core.management import call_command
from records import database, work

django.setup()
if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task
def send(name: str) -> None:
    work(name)


if __name__ == "__main__":
    if "item begun" not in Path("records").read_text():
        send.enqueue("item")
        send.enqueue("next-item")
    database.open()
    with closing(database):
        call_command("tauraft_worker")
