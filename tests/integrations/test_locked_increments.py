"""Counts under a lock in three workers of Django and of FastAPI, on a real PostgreSQL (SAFETY 126).

Each path has its own row and lock. All tests share the database, and those of a framework share its server.
"""

from __future__ import annotations

import http.client
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from itertools import cycle, islice

import psutil
import pytest

from tests.integrations.postgres import running_postgres
from tests.polling import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.alone, pytest.mark.timeout(1800)]

REQUESTS = 1000
PAUSE_S = 14  # longer than the default TTL of a session
DJANGO = """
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
open(f"worker-{os.getpid()}", "w").close()

def increment(request):
    with cluster.lock("counter"), connection.cursor() as cursor:
        count = cursor.execute("SELECT n FROM counters WHERE path = 'django'").fetchone()[0] + 1
        cursor.execute("UPDATE counters SET n = %s WHERE path = 'django'", [count])
    if "signal" in request.GET:
        os.kill(os.getpid(), int(request.GET["signal"]))
    time.sleep(0.005)  # as if it rendered a template
    return HttpResponse(count)

def handler500(request):
    import sys
    return HttpResponse(" ".join([repr(sys.exception()), *getattr(sys.exception(), "__notes__", [])]), status=500)

urlpatterns = [path("django", increment)]
application = get_wsgi_application()
"""
FASTAPI = """
import asyncio, os, time
from contextlib import asynccontextmanager
from typing import Annotated
import tauraft
from fastapi import Depends, FastAPI, Request
from fastapi.responses import PlainTextResponse
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from tauraft_integrations.starlette import lifespan, locked

address = f"shop@/postgres?host={os.environ['SHOP_DATABASE']}&port=5432"
engine = create_engine(f"postgresql+psycopg://{address}")
async_engine = create_async_engine(f"postgresql+asyncpg://{address}")

@asynccontextmanager
async def report_start(app):
    open(f"worker-{os.getpid()}", "w").close()
    yield

cluster = tauraft.AsyncCluster("/raft/shop")
app = FastAPI(lifespan=lifespan(cluster, report_start))

class Base(DeclarativeBase):
    pass

class Row(Base):
    __tablename__ = "counters"
    path: Mapped[str] = mapped_column(primary_key=True)
    n: Mapped[int]

def before_commit(request):
    if "signal" in request.query_params:
        os.kill(os.getpid(), int(request.query_params["signal"]))

def get_session(request: Request):
    with Session(engine) as session, session.begin():
        yield session
        before_commit(request)
        time.sleep(0.002)  # a lock that was freed too early would reach the next request meanwhile

async def get_async_session(request: Request):
    async with AsyncSession(async_engine) as session, session.begin():
        yield session
        before_commit(request)
        await asyncio.sleep(0.002)

async def path_of(request: Request) -> str:
    return request.url.path[1:]

Path, lock = Annotated[str, Depends(path_of)], Depends(locked(path_of))

def increment(path: Path, session: Annotated[Session, Depends(get_session)]):
    row = session.get(Row, path)
    row.n += 1
    return row.n

async def async_increment(path: Path, session: Annotated[AsyncSession, Depends(get_async_session)]):
    row = await session.get(Row, path)
    row.n += 1
    return row.n

for kind, route, session in ("def", increment, get_session), ("async", async_increment, get_async_session):
    app.get(f"/{kind}-lock-first", dependencies=[lock, Depends(session)])(route)
    app.get(f"/{kind}-session-first", dependencies=[Depends(session), lock])(route)

@app.get("/def-lock-inside")
def lock_inside(path: Path, session: Annotated[Session, Depends(get_session, scope="function")]):
    with cluster.blocking.lock(path):
        return increment(path, session)

@app.get("/async-lock-inside")
async def async_lock_inside(path: Path, session: Annotated[AsyncSession, Depends(get_async_session, scope="function")]):
    async with cluster.lock(path):
        return await async_increment(path, session)

@app.exception_handler(tauraft.TauraftError)
async def failed(request, error):
    return PlainTextResponse(" ".join([repr(error), *getattr(error, "__notes__", [])]), 503)
"""
SOURCES = {"django": DJANGO, "fastapi": FASTAPI}
SERVERS = {
    "django": "gunicorn -w 3 -b fd://{} shop",
    # By default, uvicorn would kill a paused worker before its commit. It may also wait this long to replace a dead one.
    "fastapi": "uvicorn shop:app --workers 3 --fd {} --timeout-worker-healthcheck 30 --log-level warning",
}
PATHS = {
    "django": ["django"],
    "fastapi": [
        f"{kind}-{order}" for kind in ("def", "async") for order in ("lock-first", "session-first", "lock-inside")
    ],
}


class Site:
    def __init__(self, paths, directory, master, port, database):
        self.paths, self.directory, self.port, self.database = paths, directory, port, database
        self.master = psutil.Process(master.pid)

    def workers(self):
        """Wait until the server has started or replaced all three workers, and return them."""

        def all_three():
            with suppress(psutil.NoSuchProcess):
                living = [child for child in self.master.children() if child.status() != psutil.STATUS_ZOMBIE]
                started = [child for child in living if (self.directory / f"worker-{child.pid}").exists()]
                return started if len(started) == 3 else None

        return wait_until(all_three, "three workers have started", timeout_s=120, every_s=0.1)

    def reset(self):
        self.workers()
        self.database.execute("UPDATE counters SET n = 0")

    def increment(self, path, query=""):
        """Return the new count, or else what went wrong."""
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=200)) as client:
                client.request("GET", f"/{path}?{query}")
                response = client.getresponse()
                body = response.read().decode()
        except ConnectionError, http.client.HTTPException:
            return "no answer"
        if response.status == 200:
            return int(body)
        return "lost during the commit" if "has committed" in body else body.partition("(")[0]

    def count(self, path):
        return self.database.execute("SELECT n FROM counters WHERE path = %s", [path]).fetchone()[0]

    def signal_all(self, kind):
        for worker in self.master.children():
            with suppress(psutil.NoSuchProcess):
                worker.send_signal(kind)


@pytest.fixture(scope="module")
def database():
    import psycopg

    with (
        running_postgres() as home,
        psycopg.connect(host=home, port=5432, user="shop", dbname="postgres", autocommit=True) as connection,
    ):
        connection.execute("CREATE TABLE counters (path text PRIMARY KEY, n int)")
        connection.cursor().executemany(
            "INSERT INTO counters VALUES (%s, 0)", [[path] for paths in PATHS.values() for path in paths]
        )
        yield connection


@pytest.fixture(scope="module", params=SERVERS)
def site(request, database, tmp_path_factory):
    directory = tmp_path_factory.mktemp(request.param)
    (directory / "shop.py").write_text(SOURCES[request.param])
    variables = {"SHOP_DATABASE": database.info.host, "TAURAFT_STATE_DIR": f"{directory}/state", "HOME": str(directory)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", *SERVERS[request.param].format(listener.fileno()).split()]
        with subprocess.Popen(
            command, cwd=directory, env=os.environ | variables, pass_fds=[listener.fileno()]
        ) as master:
            site = Site(PATHS[request.param], directory, master, listener.getsockname()[1], database)
            try:
                yield site
            finally:
                site.signal_all(signal.SIGCONT)
                master.terminate()


def test_1000_locked_increments_give_1000(site):
    site.reset()
    results = {}
    with ThreadPoolExecutor(6) as clients:
        for path in site.paths:
            answers = set(clients.map(site.increment, [path] * REQUESTS))
            results[path] = site.count(path), answers ^ set(range(1, REQUESTS + 1))
    assert results == dict.fromkeys(site.paths, (REQUESTS, set()))


def test_killed_and_stopped_workers_lose_no_successful_increment(site):
    """Each path has a worker stopped and one killed just before a commit. Other signals come at arbitrary moments."""
    site.reset()
    answers, victims = {path: [] for path in site.paths}, cycle(range(3))
    strikes = [(path, True) for path in islice(cycle(site.paths), max(3, len(site.paths)))]
    strikes += [(site.paths[0], False), (site.paths[-1], False)]
    with ThreadPoolExecutor(6) as clients:
        for path, is_before_commit in strikes:
            for kind in (signal.SIGSTOP, signal.SIGKILL):
                workers, queries = site.workers(), [""] * (REQUESTS // 10)
                if is_before_commit:
                    queries[20] = f"signal={kind.value}"
                requests = [clients.submit(site.increment, path, query) for query in queries]
                requests[12].result()
                if not is_before_commit:
                    workers[next(victims)].send_signal(kind)
                while kind == signal.SIGSTOP:
                    time.sleep(PAUSE_S)
                    site.signal_all(signal.SIGCONT)
                    if not wait(requests, timeout=PAUSE_S).not_done:
                        break
                answers[path] += [request.result() for request in requests]
    for path, of_path in answers.items():
        counts, stored = [answer for answer in of_path if isinstance(answer, int)], site.count(path)
        failures = Counter(answer for answer in of_path if isinstance(answer, str))
        print(
            f"{path}: {len(counts)} requests succeeded, the database counts {stored}, and the failures are {failures}"
        )
        assert len(set(counts)) == len(counts) > 0.9 * len(of_path), path
        assert max(counts) <= stored, path
        # A dependency's lock lasts beyond the commit, so its loss does not show whether the commit was in time.
        uncertain = ["no answer", "lost during the commit", *(["LockLost"] if path.endswith("first") else [])]
        assert 0 <= stored - len(counts) <= sum(failures[cause] for cause in uncertain), path
        assert failures["LockLost"] > 0, path
