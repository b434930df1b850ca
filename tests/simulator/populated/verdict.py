"""Decides after an event whether the application has got what the manual promises.

It waits for the work that was due when the event ended, and then compares the records with the cluster's answers.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

import trio

from tauraft import errors
from tests.simulator.populated.application import LATER_S, Application
from tests.simulator.populated.plugins import AUDIT_EVERY, BILL_EVERY, GetTotals, Letters
from tests.simulator.populated.processes import PARTITIONS, gather
from tests.simulator.populated.records import CATCH_UP_S

SETTLE_S: Final = 100  # longer than the backoff of an item that has failed for a minute


@dataclass(frozen=True, slots=True)
class Allowance:
    """What an event may cost. Without ``longest_call_s``, calls may fail, and every process may lose its session."""

    longest_call_s: float | None


async def judge(app: Application, allowance: Allowance) -> None:
    """Add each broken promise to the records."""
    records, ended_s = app.records, app.now_s()

    def owed() -> list[str]:
        held = len({one.partition for one in app.shared.partitions})
        return [*records.owed(ended_s), *[f"{held} of {PARTITIONS} partitions are held"] * (held != PARTITIONS)]

    with trio.move_on_after(SETTLE_S):
        await trio.sleep(CATCH_UP_S)
        while owed():
            await trio.sleep(0.5)
    problems = owed()
    try:
        problems += [problem async for problem in _check_state(app)]
    except errors.TauraftError as error:
        problems.append(f"the state cannot be read: {error!r}")

    lost = sum(hold.lost.is_set() for hold in app.shared.holds)
    if allowance.longest_call_s is not None:
        for call, call_s in records.longest_calls_s.items():
            if call_s > allowance.longest_call_s:
                problems.append(f"the call {call!r} took {call_s:.1f} s")
        if lost or not app.shared.holds:
            problems.append(f"the bystander lost {lost} of {len(app.shared.holds)} holds")
    records.broken += problems
    if lost and not problems:
        await app.restart_bystander()


async def _check_state(app: Application) -> AsyncIterator[str]:
    cluster, records = await app.operator(), app.records
    await cluster.schedules.get("own/0")  # raises if cron is suspended

    confirmed, totals = records.payments_confirmed, await cluster.query(GetTotals())
    if not confirmed <= totals.payments <= records.payments_sent:
        yield f"there are {totals.payments} payments, but {confirmed} to {records.payments_sent} were made"
    if totals.oldest_bill_s > BILL_EVERY.seconds + CATCH_UP_S:
        yield f"an account has had no bill for {totals.oldest_bill_s} s"
    if (age_s := app.now_s() - totals.oldest_audit_at_s) > AUDIT_EVERY.seconds + CATCH_UP_S:
        yield f"an account has had no audit for {age_s:.0f} s"
    elapsed_s = trio.current_time() + sum(end_s - start_s for start_s, end_s in records.ticks.gaps)
    # A recurring timer fires once for each gap (SAFETY 124).
    audited_s = trio.current_time() + len(records.ticks.gaps) * AUDIT_EVERY.seconds
    if totals.most_audits > 1 + audited_s / AUDIT_EVERY.seconds:
        yield f"an account was audited {totals.most_audits} times in {elapsed_s:.0f} s"
    if unsent := await cluster.query(Letters.unsent()):
        yield f"{unsent} letters are not sent"

    for name in records.queues:
        if dead := await cluster.queue(name).dead():
            yield f"{name} has {len(dead)} dead letters, such as {dead[0].id}: {dead[0].reason}"
    expected = app.sizes.of(1_000) if app.stopped_s < LATER_S else 0
    if (later := (await cluster.queue("later").stats()).delayed) != expected:
        yield f"{later} items are still delayed, but {expected} should be"

    asked_s = trio.current_time() * 0.98 + app.stopped_s
    present = {entry.key for entry in await cluster.kv.items("cache/")}
    requests = [name for name in app.expiries_s if name.startswith("request/")]
    results = await gather([cluster.once(name).result for name in requests])
    present.update(name for name, result in zip(requests, results, strict=True) if result)
    now_s = trio.current_time() * 1.02 + app.stopped_s  # the members' clocks drift
    if early := [name for name, expiry_s in app.expiries_s.items() if expiry_s > now_s and name not in present]:
        yield f"{len(early)} keys or once-records have expired early, such as {early[0]}"
    if late := sorted(name for name in present if app.expiries_s[name] < asked_s - CATCH_UP_S):
        yield f"{len(late)} keys or once-records have outlived their ttl, such as {late[0]}"
