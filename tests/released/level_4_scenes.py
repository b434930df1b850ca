"""Adds the behaviour of cluster level 4 to the log that ``entries.Story`` records.

Each scene asserts that it has reached its behaviour, so a recording cannot miss one silently.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Any

from tauraft.fsm import Command
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.protocol import system
from tauraft.protocol.delegation import CloseFor, OpenFor, RunFor
from tauraft.protocol.operators import RevokeSession
from tauraft.types import Owner
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.elections.messages import Campaign, EndDelay
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.locks.messages import Acquire, Break, Release
from tauraft_primitives.queues import messages as queues
from tests.released import acme_stock

if TYPE_CHECKING:
    from tests.released.entries import Story


def migrate(story: Story) -> None:
    """Migrate a plugin in portions, while a command, a timer and the end of a session wait for it."""
    first, second = (system.Activate(*one) for one in story.registry.supported() if one[0] == acme_stock.STOCK)
    story.propose(first)
    session, leaving = story.open(), story.open()
    assert story.send(session, acme_stock.Fill(0, 900), acme_stock.Reorder(1))
    story.propose(system.TryVersion(second.fsm_name, second.version, second.digest))
    story.propose(second)
    assert story.send(session, acme_stock.Add(1)) is None
    story.send(leaving, acme_stock.Add(1))
    story.propose(system.Close(leaving))
    while story.machine.state.paused:
        story.wait(1)
    assert story.send(session, acme_stock.Relabel(2, "#3"), acme_stock.Relabel(2, "new"), acme_stock.Add(1)) == 4


def note_absences(story: Story) -> None:
    for is_over in (False, False, True, False):
        story.propose(system.NoteAbsence("peer-0", 1, is_over))
        assert bool(len(story.machine.system.absences)) != is_over
        story.wait(1)


def revoke_a_session(story: Story) -> None:
    """Revoke a session that holds and waits, let it expire, and end the delays of its lock and its election."""
    revoked, operator = story.open(), story.open()
    story.send(operator, Acquire("taken"))
    story.send(revoked, Acquire("delayed", lock_delay=60.0), Campaign("delayed", min_tenure=900.0), Acquire("taken"))
    assert story.send(operator, RevokeSession(revoked))
    assert story.send(revoked, Put("too late", b"")) is None
    while revoked in story.sequences:
        story.propose(system.KeepAlive(((revoked, 1), (operator, 1))))
        story.wait(30)
    assert story.send(operator, Acquire("delayed"), Break("delayed", "its holder is gone"))
    assert story.send(operator, Campaign("delayed"), EndDelay("delayed"))


def serve_named_callers(story: Story) -> None:
    """Let a caller with a labelled session keep its place between two polls, and then revoke its API token."""
    gateway, rival = story.open(), story.open()
    caller = "http:billing", Rank.CLIENT
    session = story.send(gateway, OpenFor(*caller, sha256(b"secret").digest(), 200 * SECOND_NS, "label", "api"))

    def request(command: Command[Any], request_id: str) -> Any:
        commands = (story.registry.encode(command),)
        return story.send(gateway, RunFor(*caller, commands, session, b"secret", request_id, 5 * SECOND_NS, "api"))

    held = story.send(gateway, Acquire("polled"))
    poll = Acquire("polled", who=Owner(peer_id="", host="http", pid=0, label="billing"))
    request(poll, "first poll")
    story.send(rival, Acquire("polled"))
    story.wait(6)
    request(poll, "second poll")
    story.send(gateway, Release("polled", held.token))
    assert request(poll, "second poll")
    story.propose(system.UseToken("api", system.KEPT_FOR_GOOD_S))
    assert request(Put("revoked", b""), "put") is None
    assert story.send(gateway, RevokeSession(session)).peer_id == "http:billing"
    story.send(gateway, CloseFor(*caller, session, b"secret"))


def run_stored_schedules(story: Story) -> None:
    """Let the runs of a named function succeed, fail, be cancelled or replaced, and lose their retry to a pause."""
    session = story.open()
    story.send(session, cron.Register(("remind",)), cron.Subscribe(("remind",)))
    daily = cron.Schedule("@every 24h", every_us=86_400 * cron.SECOND_US)

    def begin(job: str, retries: int = 0) -> int:
        plan, policy = cron.Plan("remind", '{"user": 7}'), cron.Policy("any", retries=retries)
        token: int = story.send(session, cron.Put(job, daily, policy, plan, run_now=True), cron.Serve()).token
        assert story.send(session, cron.Begin(token)).args == plan.args
        return token

    token = begin("succeeds")
    story.send(session, cron.Supervise(token, 60.0), cron.Finish(token, None, cron.Output(0, "done")))
    failure = story.send(session, cron.Finish(begin("fails"), "why", cron.Output(1)), cron.AwaitFailure())
    story.send(session, cron.Reported(failure.id))
    token = begin("cancelled")
    assert story.send(session, cron.Cancel("cancelled"), cron.AwaitCancel()) == (token,)
    story.send(session, cron.Stopped(token))
    token = begin("replaced")
    story.wait(1)
    story.send(session, cron.Put("replaced", daily, cron.Policy("any", overlap="replace"), cron.Plan("remind")))
    assert story.send(session, cron.Trigger("replaced"), cron.AwaitCancel()) == (token,)
    story.send(session, cron.Stopped(token), cron.Cancel("replaced"))
    story.send(session, cron.Finish(begin("paused", retries=3), "why"), cron.Pause("paused", True))
    story.wait(10)
    assert story.send(session, cron.Put("paused", daily, if_revision=1)) is None
    story.send(session, cron.Delete("fails", with_history=True), cron.Delete("succeeds", when_unused=True))

    # Nobody serves this job, so its ticks wait until their jitter and their grace have passed.
    often = cron.Schedule("@every 1m", every_us=60 * cron.SECOND_US)
    assert story.send(session, cron.Put("late", often, cron.Policy(grace=5.0, jitter=30.0)))
    for _ in range(30):
        story.wait(5)
    story.send(session, cron.Delete("late"))
    story.propose(system.Close(session))


def evict_history(story: Story) -> None:
    """Acknowledge a batch of items, and evict their records to make space and at an operator's request."""
    session, size_bytes = story.open(), story.machine.tables.size_bytes
    story.send(session, queues.Enqueue("batch", b"", more=(b"",) * 99))
    first, *others = (claimed.token for claimed in story.send(session, queues.TakeItems("batch", count=100)))
    story.send(session, queues.Nack(first, backoff=True), queues.AckMany("batch", (first, *others)))
    story.propose(system.SetQuota(size_bytes(), False))
    assert story.send(session, queues.Enqueue("batch", bytes(1_000)))
    before = size_bytes()
    story.propose(system.EvictHistory(queues.QUEUES, 0, 10))
    assert size_bytes() < before
    story.propose(system.SetQuota(0, False))


def grow_into_the_reserve(story: Story) -> None:
    """Fill the quota's reserve with elections until a small update is refused. A lock must still fit."""
    session, size = story.open(), 1
    story.send(session, Put("growing", b""))
    story.propose(system.SetQuota(story.machine.tables.size_bytes(), False))
    while story.send(session, Put("growing", bytes(size))):
        assert story.send(session, Campaign(f"large/{size}", bytes(60_000)))
        size += 1
    assert size > 1 and story.send(session, Acquire("beside the updates"))
    story.propose(system.Close(session), system.SetQuota(0, False))


def hold_off(story: Story) -> None:
    """Defer locks as a restored cluster does, withdraw one of them, and grant the other after the hold-off."""
    while list(story.machine.sessions):
        story.wait(100)
    story.restore()
    session = story.open()
    assert story.send(session, Acquire("withdrawn"), Acquire("deferred")) is None
    assert story.send(session, Put("not deferred", b""))
    story.propose(system.Withdraw(session, 1))
    story.wait(20)
    other = story.open()
    assert story.send(other, Acquire("withdrawn")) and not story.send(other, Acquire("deferred"))


SCENES = (
    migrate, note_absences, revoke_a_session, serve_named_callers, run_stored_schedules, evict_history,
    grow_into_the_reserve, hold_off,
)  # fmt: skip
