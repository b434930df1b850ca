"""A WSGI application whose replicas are a tauraft cluster. They share notes, a lock and a cron job.

deployment.yaml configures the cluster through ``TAURAFT_*`` variables, and gunicorn.conf.py starts and closes it in each
worker. To try it on one machine, run ``gunicorn app:application`` in this folder.
"""

import json
import logging
import threading
import time
from http import HTTPStatus

import tauraft

logging.basicConfig(level=logging.INFO, format="%(asctime)s [%(process)d] %(levelname)s %(message)s")

cluster = tauraft.Cluster("/raft/app")
has_joined = threading.Event()


def join():
    """Start the cluster, and wait until this replica has its data. This lasts for as long as there is no quorum."""
    cluster.start()
    while not any(member.is_ready for member in cluster.status().members if member.peer_id == cluster.peer_id):
        time.sleep(0.2)
    has_joined.set()


@cluster.cron("@every 5s", name="clock")
def note_the_time(tick):
    cluster.kv.put("notes/clock", tick.scheduled_at.isoformat())


def make_report():
    with cluster.lock("report", timeout=5) as hold:
        began = time.time()
        time.sleep(0.2)  # stands for work that only one process may do at a time
        ended = time.time()
        hold.check()
        return {"token": hold.token, "began": began, "ended": ended}


def answer(method, path, body):
    if path == "/livez":
        # A restart cannot bring a quorum back, and would delete this replica's copy of the data.
        return HTTPStatus.OK, "alive"
    # The readiness probe reaches only one of the workers, so a request may arrive just before the other has joined.
    if not has_joined.wait(0 if path == "/readyz" else 5):
        return HTTPStatus.SERVICE_UNAVAILABLE, "this replica has not joined the cluster yet; its log says why"
    if path == "/readyz":
        # A replica stays ready without a quorum. Otherwise all replicas would stop receiving requests at once, even
        # those requests that do not need the cluster.
        return HTTPStatus.OK, "ready"
    if (method, path) == ("GET", "/notes"):
        return HTTPStatus.OK, {entry.key: entry.value.decode(errors="replace") for entry in cluster.kv.items("notes/")}
    if method == "PUT" and path.startswith("/notes/"):
        return HTTPStatus.OK, {"revision": cluster.kv.put(path.removeprefix("/"), body)}
    if (method, path) == ("POST", "/report"):
        return HTTPStatus.OK, make_report()
    return HTTPStatus.NOT_FOUND, "there is no such page"


def application(environ, start_response):
    try:
        status, value = answer(environ["REQUEST_METHOD"], environ["PATH_INFO"], environ["wsgi.input"].read())
    except tauraft.TauraftError as error:
        status, value = HTTPStatus.SERVICE_UNAVAILABLE, str(error)
    start_response(f"{status.value} {status.phrase}", [("Content-Type", "application/json")])
    return [json.dumps(value).encode() + b"\n"]
