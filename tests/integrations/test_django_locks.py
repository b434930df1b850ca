"""Tests the manual's view that takes a lock in a Django project with ``ATOMIC_REQUESTS``."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.recipes import recipe_text

pytest.importorskip("django", reason="needs the package django")

# Django's settings are global, so the project runs in a process of its own.
PROJECT = """
import sqlite3
from contextlib import closing

import django
from django.conf import settings
from django.db import connection
from django.test import Client
from django.urls import path

settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "ATOMIC_REQUESTS": True}}}},
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
)
django.setup()


def read_as_next_holder():
    with cluster.lock("stock", timeout=10), closing(sqlite3.connect("shop.db")) as other:
        return str(other.execute("SELECT n FROM stock").fetchone()[0])


{view}

urlpatterns = [path("sell", sell)]
connection.cursor().executescript("PRAGMA journal_mode=WAL; CREATE TABLE stock (n); INSERT INTO stock VALUES (1)")
with cluster:
    print(Client().post("/sell").content.decode())
"""


@pytest.mark.slow
@pytest.mark.parametrize(("is_exempt", "stock"), [(True, "0"), (False, "1")])
def test_the_next_holder_sees_a_sale_only_if_the_view_is_exempt_from_atomic_requests(
    tmp_path: Path, is_exempt: bool, stock: str
) -> None:
    view = recipe_text("integrations/django.md", "non_atomic_requests")
    view = view.replace("...", 'connection.cursor().execute("UPDATE stock SET n = n - 1")')
    view = view.replace("HttpResponse()", "HttpResponse(read_as_next_holder())")
    if not is_exempt:
        view = view.replace("@transaction.non_atomic_requests\n", "")
    done = subprocess.run(
        [sys.executable, "-c", PROJECT.format(view=view)],
        cwd=tmp_path,
        env=os.environ | {"TAURAFT_STORAGE": "memory", "TAURAFT_STATE_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout.strip()) == (0, stock), done.stderr
