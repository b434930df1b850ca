"""Writes and verifies the content of the recorded data directories in this folder, using only the public API.

``member.py`` calls the functions that write. The code of every release must be able to import this module.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import acme_counter
import acme_counter.fsm

import tauraft
from tauraft.commands import Put
from tests.released import acme_orders
from tests.released.acme_orders import Address, Line, Order, Priority, Status

KEPT, OTHER = "/raft/kept", "/raft/Other_1"
ORDER_ERRORS = ["unknown-order", "order-closed", "still-open", "command-failed"]
NUMBERS = [f"many/{number:02}" for number in range(40)]
FULL_ORDER = Order(
    Status.OPEN, Priority.URGENT, (Line("nail", 200), Line("saw", price=12.25)), Address("Köln", 3), "courier",
    datetime(2031, 5, 4, 3, 2, 1, 123456, UTC), b"\x00\xff", True,
)  # fmt: skip


def place_orders(cluster: Any, prefix: str) -> None:
    """Store orders of the third-party plugin: one that overrides every default, and a plain one for each status."""
    full = FULL_ORDER
    details = (full.priority, full.address, full.carrier, full.due, full.note, {"a": True})
    cluster.submit(acme_orders.Place(f"{prefix}/full", list(full.lines), *details))
    for status in Status:
        name = f"{prefix}/{status.value}"
        cluster.submit(acme_orders.Place(name))
        if status is not Status.OPEN:
            cluster.submit(acme_orders.Settle(name, status))
    cluster.submit(acme_orders.Collect(f"{prefix}/shipped"))
    assert errors_of_orders(cluster, prefix) == ORDER_ERRORS


def errors_of_orders(cluster: Any, prefix: str) -> list[str]:
    """Send a command for each way in which the third-party plugin fails, and return the error codes."""
    codes = []
    for command in (
        acme_orders.Settle(f"{prefix}/none"),
        acme_orders.Settle(f"{prefix}/shipped"),
        acme_orders.Settle(f"{prefix}/open", Status.OPEN),
        acme_orders.Split(f"{prefix}/full"),
    ):
        try:
            cluster.submit(command)
        except tauraft.TauraftError as error:
            codes.append(error.code)
    return codes


def wrong_orders(cluster: Any, prefix: str) -> list[str]:
    """Describe each difference from what ``place_orders`` wrote."""
    orders = {"full": FULL_ORDER} | {status.value: Order(status) for status in Status}
    expected_and_found = {
        f"the order {prefix}/{name}": (repr(order), repr(cluster.query(acme_orders.GetOrder(f"{prefix}/{name}"))))
        for name, order in orders.items()
    }
    return _differences(
        expected_and_found
        | {
            "receipts": (1, cluster.query(acme_orders.CountReceipts(f"{prefix}/shipped"))),
            "errors": (ORDER_ERRORS, errors_of_orders(cluster, prefix)),
        }
    )


def before_the_snapshot(cluster: Any) -> None:
    kv = cluster.kv
    for key in NUMBERS:
        kv.put(key, key)
    kv.put("Grüße/🔑", bytes(range(256)))
    kv.put("short-lived", b"late", ttl=3_000_000)
    kv.put("goes", b"with its session", attach="session")
    kv.put("guarded", b"1")
    acme_counter.AcmeCounter(cluster, "visits").add(41)
    queue = cluster.queue("mail", max_attempts=3)
    for name in ("m1", "m2", "m3"):
        queue.put(name.encode(), id=name)
    queue.put(b"later", id="m4", delay=3_000_000)
    cluster.schedules.put("cleanup", "30 2 * * *", timezone="Europe/Berlin")
    cluster.latch("ready", 3).count_down()
    place_orders(cluster, "snapshot")


def after_the_snapshot(cluster: Any) -> None:
    """Write the data that exists only in the log, and not in the snapshot.

    Some commands refer to revisions, so replaying them has the same effect only if revisions are counted as they were
    in the release.
    """
    kv = cluster.kv
    place_orders(cluster, "log")
    try:
        cluster.transaction(Put("never", b"1"), Put("never", b"2"), acme_counter.messages.Add("visits", 2**60))
    except tauraft.Refused:
        pass
    revision = kv.put("guarded", b"2")
    kv.put("guarded", b"3", if_revision=revision)
    queue = cluster.queue("mail")
    queue.claim().ack()
    queue.claim().bury("no such address")
    queue.claim(visibility=3600)
    acme_counter.AcmeCounter(cluster, "visits").add(1)
    ran = threading.Event()
    cluster.cron("0 0 1 1 *", name="yearly")(lambda tick: ran.set())
    cluster.schedules.trigger("yearly")
    assert ran.wait(20)
    while cluster.schedules.history("yearly", 1)[0].state != "OK":
        pass
    assert cluster.once("migration").run(lambda turn: b"done") == b"done"
    cluster.rwlock("config").read.acquire()
    cluster.semaphore("pool", 3).acquire(count=3)
    cluster.group("web").join("10.0.0.5:8080", id="web-5")
    cluster.election("boss").campaign(b"me")
    kv.put("token", str(cluster.lock("nightly").acquire().token))


def what_is_missing(cluster: Any, other_jobs: Sequence[str] = ()) -> list[str]:
    """Describe each difference between the cluster's data and what was written.

    The list is empty if nothing differs. ``other_jobs`` names the jobs that ``level_4_content.py`` has added.
    """
    kv, queue, schedules = cluster.kv, cluster.queue("mail"), cluster.schedules
    stats = queue.stats()
    jobs = {job.name: job for job in schedules.list()}
    expected_and_found = {
        "keys": (NUMBERS, [entry.value.decode() for entry in kv.items("many/")]),
        "bytes": (bytes(range(256)), kv.get("Grüße/🔑").value),
        "a ttl": (True, kv.get("short-lived").expires_in > 2_000_000),
        "conditions": ((b"3", 3), (kv.get("guarded").value, kv.get("guarded").version)),
        "a refused transaction": (None, kv.get("never")),
        "the last write": (b"1", kv.get("last").value),
        "a plugin of others": (42, acme_counter.AcmeCounter(cluster, "visits").get()),
        "the queue": ((1, 1), (stats.delayed, stats.dead)),
        "the dead item": ([("m2", "no such address")], [(item.id, item.reason) for item in queue.dead()]),
        "jobs": (sorted(["cleanup", "yearly", *other_jobs]), sorted(jobs)),
        "a time zone": ("Europe/Berlin", jobs["cleanup"].timezone),
        # The recorded run is the oldest. Each New Year since the recording adds a tick.
        "cron's ledger": (["OK"], [row.state for row in schedules.history("yearly")[-1:]]),
        "a result": (b"done", cluster.once("migration").result()),
        "a latch": (2, cluster.latch("ready", 3).info().left),
    }  # fmt: skip
    return _differences(expected_and_found)


def _differences(expected_and_found: dict[str, tuple[Any, Any]]) -> list[str]:
    return [
        f"{name}: {found!r}, not {expected!r}"
        for name, (expected, found) in expected_and_found.items()
        if found != expected
    ]
