"""Says where users get the objects that they never construct themselves, such as a ``Lock``."""

from __future__ import annotations

from typing import Final

# Each class of the module ``tauraft``, and the methods and attributes that provide its objects.
RETURNED_BY: Final = {
    "Batch": ("KV.batch",),
    "Claim": ("Queue.claim", "Queue.claim_many"),
    "Counter": ("Cluster.counter",),
    "CyclicBarrier": ("Cluster.cyclic_barrier",),
    "DoubleBarrier": ("Cluster.double_barrier",),
    "Election": ("Cluster.election",),
    "Gate": ("Cluster.gate",),
    "Group": ("Cluster.group",),
    "Hold": ("Lock.acquire", "Semaphore.acquire"),
    "HoldDecorator": ("Cluster.lock", "Cluster.lock_all", "Cluster.semaphore"),
    "Ids": ("Cluster.ids",),
    "KV": ("Cluster.kv", "Cluster.fenced"),
    "Latch": ("Cluster.latch",),
    "Leading": ("Cluster.leadership", "Election.leadership"),
    "Lease": ("Cluster.lease",),
    "Lock": ("Cluster.lock",),
    "LockAll": ("Cluster.lock_all",),
    "Membership": ("Group.join",),
    "Once": ("Cluster.once",),
    "Partition": ("Partitioner.next",),
    "Partitioner": ("Cluster.partitioner",),
    "Past": ("Cluster.as_of",),
    "Queue": ("Cluster.queue",),
    "RaftLeadership": ("Cluster.raft_leadership",),
    "RateLimit": ("Cluster.rate_limit",),
    "RwDecorators": ("Cluster.rwlock",),
    "RwHold": ("RwMode.acquire",),
    "RwLock": ("Cluster.rwlock",),
    "RwMode": ("RwLock.read", "RwLock.write"),
    "Schedules": ("Cluster.schedules",),
    "Semaphore": ("Cluster.semaphore",),
    "Session": ("Cluster.session",),
    "Signal": ("Hold.lost", "Session.lost"),
    "Term": ("Election.campaign",),
    "Watch": ("KV.watch", "Cluster.watch"),
}
# These objects are passed to the user's function by the method that takes that function.
PASSED_BY: Final = {"Tick": "Cluster.cron", "Turn": "Once.run"}
BUILT_BY_PLUGINS: Final = frozenset({"Hold"})


def origin(name: str) -> str | None:
    """Return a sentence in reStructuredText that says where to get an object of the class with this full name."""
    short = name.removeprefix("tauraft.")
    if short in PASSED_BY:
        return f"The function that you pass to {_link(PASSED_BY[short])} receives one."
    if short in RETURNED_BY:
        return f"Get one from {' or '.join(map(_link, RETURNED_BY[short]))}."
    return None


def has_private_constructor(name: str) -> bool:
    """Return whether only tauraft may call the class with this full name."""
    if name in ("tauraft.Primitives", "tauraft.cli.Reader"):  # the first is the base class of the cluster objects
        return True
    return origin(name) is not None and name.removeprefix("tauraft.") not in BUILT_BY_PLUGINS


def _link(member: str) -> str:
    return f":py:obj:`{member} <tauraft.{member}>`"
