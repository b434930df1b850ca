"""Deploys edits of a plugin to three real members under load, one member at a time. Covers: SAFETY 117, SAFETY 118."""

import json
import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PLUGIN = """
from tauraft.fsm import FSM, Context, Index, Table, answers, applies

class Shop(FSM, name="acme.shop"):
    orders: Table[str, int]
    # tables

    @applies
    def order(self, context: Context, name: str) -> int:
        self.orders[name] = 100 + 19  # tax
        return self.orders[name]

    @answers
    def prices(self) -> dict[str, int]:
        return dict(self.orders.items())
"""
FIXED = PLUGIN.replace("+ 19", "+ 7")
WITH_METHOD = f"""{FIXED}
    @applies
    def discount(self, context: Context, name: str) -> int:
        self.orders[name] -= 10
        return self.orders[name]
"""
WITH_TABLE = f"""{WITH_METHOD}
    @applies
    def ship(self, context: Context, name: str) -> int:
        self.parcels[name] = len(name) % 2
        return self.orders[name]

    @answers
    def shipped(self) -> int:
        return self.by_depot.count(0) + self.by_depot.count(1)
""".replace(
    "# tables", 'parcels: Table[str, int]\n    by_depot: Index[int, str, int] = Index("parcels", lambda depot: depot)'
)

# Each of a member's threads calls all commands of its release, until the program's input is closed.
MEMBER = """
import itertools, json, os, sys, threading, time
import tauraft
from shop import Shop

stop, calls, failures = threading.Event(), [], []

def load(number):
    for count in itertools.count():
        name = f"{os.getpid()}/{number}/{count}"
        for method in filter(lambda method: hasattr(Shop, method), ("order", "discount", "ship")):
            began = time.monotonic()
            try:
                calls.append((method, name, cluster.submit(getattr(Shop, method)(name)), time.monotonic() - began))
            except tauraft.TauraftError as error:
                failures.append(repr(error))
        if stop.wait(0.02):
            return

with tauraft.Cluster("/raft/edit-and-deploy", data_dir=sys.argv[1], plugins=[Shop], expect=3) as cluster:
    threads = [threading.Thread(target=load, args=[number]) for number in range(2)]
    for thread in threads:
        thread.start()
    for line in sys.stdin:
        print(json.dumps(eval(line)), flush=True)
    stop.set()
    for thread in threads:
        thread.join()
    print(json.dumps([calls, failures]), flush=True)
"""


class Members:
    def __init__(self, folder):
        self.folder, self.processes, self.calls, self.failures = folder, {}, [], []

    def start(self, name, plugin):
        code = self.folder / f"code-{name}"
        code.mkdir(exist_ok=True)
        (code / "shop.py").write_text(plugin)
        self.processes[name] = subprocess.Popen(
            [sys.executable, "-B", "-c", MEMBER, str(self.folder / name)],
            cwd=code,
            env=os.environ | {"TAURAFT_STATE_DIR": str(self.folder)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def ask(self, name, expression):
        print(expression, file=self.processes[name].stdin, flush=True)
        return json.loads(self.processes[name].stdout.readline())

    def stop(self, name):
        calls, failures = json.loads(self.processes[name].communicate(timeout=60)[0])
        self.calls += calls
        self.failures += failures

    def wait_until_whole(self):
        is_whole = "cluster.status().failures_tolerated == 1 and len(calls) > 30"
        wait_until(
            lambda: all(self.ask(name, is_whole) for name in "abc"), "all members serve", timeout_s=60, every_s=0.2
        )


@pytest.fixture
def members(tmp_path):
    made = Members(tmp_path)
    yield made
    for process in made.processes.values():
        with process:
            process.kill()


def test_a_fix_a_new_method_and_a_new_table_are_deployed_without_a_failed_call(members):
    for name in "abc":
        members.start(name, PLUGIN)
    members.wait_until_whole()
    for plugin in (FIXED, WITH_METHOD, WITH_TABLE):
        for name in "abc":
            members.stop(name)
            members.start(name, plugin)
            members.wait_until_whole()
    for name in "abc":
        members.ask(name, "[stop.set(), *(thread.join() for thread in threads)]")
    seen = [members.ask(name, "[cluster.query(Shop.prices()), cluster.query(Shop.shipped())]") for name in "abc"]
    for name in "abc":
        members.stop(name)

    longest = {method: 0.0 for method, *_ in members.calls}
    for method, _, _, took_s in members.calls:
        longest[method] = max(longest[method], round(took_s, 2))
    counts = Counter(method for method, *_ in members.calls)
    print(f"calls: {dict(counts)}; the longest waits in seconds: {longest}")
    assert members.failures == []
    assert seen == [[{name: price for _, name, price, _ in members.calls}, counts["ship"]]] * 3
    assert {price for method, _, price, _ in members.calls if method == "order"} == {119, 107}
