"""Runs spawned jobs in a Django application that serves requests from a connection pool on a real PostgreSQL.

`.ci/run soak` installs PostgreSQL and psycopg. The test fails without them.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.integrations.postgres import running_postgres

SETTINGS = """
import os
SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.urls"
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "HOST": os.environ["SHOP_DATABASE"], "NAME": "postgres", "USER": "shop",
    "PORT": 5432, "OPTIONS": {"pool": {"min_size": 2, "max_size": 4}},
}}
"""
MODELS = """
from django.db import models
class Order(models.Model):
    user = models.IntegerField()
    seen = models.JSONField(null=True)
"""
URLS = """
from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from shop.models import Order

@transaction.atomic
def order(request, number):
    return JsonResponse({"user": Order.objects.get(pk=Order.objects.create(user=-number).pk).user})

urlpatterns = [path("<int:number>", order)]
"""
JOBS = """
import tauraft
from django.db import transaction
from shop.models import Order

cluster = tauraft.Cluster("/raft/shop", data_dir="data", discovery=[], expect=1, session_ttl=60, timeout=60)

@cluster.cron(None, name="statement", process="spawn")
def statement(tick):
    orders = Order.objects.filter(user=tick.args["user"])
    cluster.cyclic_barrier("ten at a time", 10).wait()
    with cluster.lock(tick.job), transaction.atomic():
        orders.update(seen=[order.user for _ in range(10) for order in orders.all()])

cluster.start()
"""
MAIN = """
import http.client, json, threading, time
from concurrent.futures import ThreadPoolExecutor
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.core.wsgi import get_wsgi_application
from django.db import connection

WSGIRequestHandler.log_message = lambda *words: None
server = ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler)
server.set_app(get_wsgi_application())
threading.Thread(target=server.serve_forever, daemon=True).start()
from shop.jobs import Order, cluster
with connection.schema_editor() as editor:
    editor.create_model(Order)
Order.objects.bulk_create(Order(user=user) for user in range(200) for _ in range(3))
connection.close()
is_over = threading.Event()

def send_requests():
    count = 0
    while not is_over.wait(0.05):
        count += 1
        client = http.client.HTTPConnection(*server.server_address, timeout=60)
        client.request("GET", f"/{count}")
        assert json.load(client.getresponse()) == {"user": -count}
        client.close()
    return count

def run(user):
    name = f"statement/{user}"
    cluster.schedules.put(name, "@yearly", function="statement", args={"user": user}, run_now=True, timeout=120)
    while (row := cluster.schedules.history(name)[0]).state in ("FIRED", "RUNNING"):
        time.sleep(0.2)
    return row.state, row.attempts

with ThreadPoolExecutor(2) as browsers, ThreadPoolExecutor(10) as users:
    counts = [browsers.submit(send_requests) for _ in range(2)]
    try:
        runs = list(users.map(run, range(200)))
    finally:
        is_over.set()
print(json.dumps({
    "runs": runs,
    "seen": list(Order.objects.filter(user__gte=0).order_by("user").values_list("seen", flat=True)),
    "requests": sum(count.result() for count in counts),
    "stored": Order.objects.filter(user__lt=0).count(),
}))
connection.close()
connection.close_pool()
"""


@pytest.fixture
def postgres():
    with running_postgres() as home:
        yield home


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.timeout(1500)
def test_200_spawned_jobs_see_only_their_own_rows_and_no_request_fails(postgres, tmp_path):
    (tmp_path / "shop").mkdir()
    files = {"__init__": "", "settings": SETTINGS, "models": MODELS, "urls": URLS, "jobs": JOBS, "__main__": MAIN}
    for name, text in files.items():
        (tmp_path / f"shop/{name}.py").write_text(text)
    env = os.environ | {"DJANGO_SETTINGS_MODULE": "shop.settings", "SHOP_DATABASE": postgres}
    found = json.loads(subprocess.check_output([sys.executable, "-m", "shop"], cwd=tmp_path, env=env, timeout=1400))
    assert found["runs"] == [["OK", 1]] * 200
    assert found["seen"] == [[user] * 30 for user in range(200) for _ in range(3)]
    assert found["stored"] == found["requests"] > 100
