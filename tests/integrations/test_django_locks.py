"""Counts under a lock in three gunicorn workers, on a real PostgreSQL and with ``ATOMIC_REQUESTS`` (SAFETY 126)."""

from __future__ import annotations

import http.client
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import cycle

import psutil
import pytest

from tests.integrations.postgres import running_postgres

pytestmark = [pytest.mark.soak, pytest.mark.alone, pytest.mark.timeout(900)]

REQUESTS = 1000
PAUSE_S = 14  # longer than the default TTL of a session
SITE = """
import os, time
import django, tauraft
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, SECRET_KEY="test", DATABASES={"default": {
    "ENGINE": "django.db.backends.postgresql", "HOST": os.environ["SHOP_DATABASE"], "NAME": "postgres", "USER": "shop",
    "PORT": 5432, "ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None,
}})
cluster = tauraft.Cluster("/raft/shop")
cluster.start()

def increment(request):
    with cluster.lock("counter"), connection.cursor() as cursor:
        count = cursor.execute("SELECT n FROM counter").fetchone()[0] + 1
        cursor.execute("UPDATE counter SET n = %s", [count])
    if "signal" in request.GET:
        os.kill(os.getpid(), int(request.GET["signal"]))
    time.sleep(0.005)  # as if it rendered a template
    return HttpResponse(count)

def handler500(request):
    import sys
    return HttpResponse(" ".join([repr(sys.exception()), *getattr(sys.exception(), "__notes__", [])]), status=500)

urlpatterns = [path("", increment)]
application = get_wsgi_application()
"""


class Site:
    def __init__(self, master, port, database):
        self.master, self.port, self.database = psutil.Process(master.pid), port, database

    def increment(self, query=""):
        """Return the new count, or else what went wrong."""
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=200)) as client:
                client.request("GET", f"/?{query}")
                response = client.getresponse()
                body = response.read().decode()
        except ConnectionError, http.client.HTTPException:
            return "no answer"
        if response.status == 200:
            return int(body)
        return "lost during the commit" if "has committed" in body else body.partition("(")[0]

    def count(self):
        return self.database.execute("SELECT n FROM counter").fetchone()[0]

    def resume_after_pause(self):
        time.sleep(PAUSE_S)
        for worker in self.master.children():
            with suppress(psutil.NoSuchProcess):
                worker.resume()


@pytest.fixture
def site(tmp_path):
    import psycopg

    (tmp_path / "shop.py").write_text(SITE)
    with (
        running_postgres() as home,
        psycopg.connect(host=home, port=5432, user="shop", dbname="postgres", autocommit=True) as database,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        database.execute("CREATE TABLE counter AS SELECT 0 AS n")
        env = os.environ | {"SHOP_DATABASE": home, "TAURAFT_STATE_DIR": str(tmp_path / "state"), "HOME": str(tmp_path)}
        command = [sys.executable, "-m", "gunicorn", "-w", "3", "-b", f"fd://{listener.fileno()}", "shop"]
        with subprocess.Popen(command, cwd=tmp_path, env=env, pass_fds=[listener.fileno()]) as master:
            try:
                yield Site(master, listener.getsockname()[1], database)
            finally:
                master.terminate()


def test_1000_locked_increments_give_1000(site):
    with ThreadPoolExecutor(6) as clients:
        answers = list(clients.map(site.increment, [""] * REQUESTS))
    assert (set(answers), site.count()) == (set(range(1, REQUESTS + 1)), REQUESTS)


def test_killed_and_stopped_workers_lose_no_successful_increment(site):
    answers, victims = [], cycle(range(3))
    with ThreadPoolExecutor(6) as clients:
        for number, kind in enumerate([signal.SIGSTOP, signal.SIGKILL] * 5):
            queries = [""] * (REQUESTS // 10)
            strikes_before_commit = number < 6
            if strikes_before_commit:
                queries[20] = f"signal={kind.value}"
            requests = [clients.submit(site.increment, query) for query in queries]
            requests[12].result()
            if not strikes_before_commit:
                workers = site.master.children()
                workers[next(victims) % len(workers)].send_signal(kind)
            while kind == signal.SIGSTOP and not all(request.done() for request in requests):
                site.resume_after_pause()
            answers += [request.result() for request in requests]
    counts = [answer for answer in answers if isinstance(answer, int)]
    failures = Counter(answer for answer in answers if isinstance(answer, str))
    print(f"{len(counts)} requests succeeded, the database counts {site.count()}, and the failures are {failures}")
    assert len(set(counts)) == len(counts) > 0.9 * REQUESTS
    assert 0 <= site.count() - len(counts) <= failures["no answer"] + failures["lost during the commit"]
    assert failures["LockLost"] > 0
