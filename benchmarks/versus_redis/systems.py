"""Starts and stops the processes of the benchmark: the tauraft members, the Redis servers and their callers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.bench_cluster import Worker
from benchmarks.peer_servers import SYNC_EACH_WRITE, redis_server, wait_until

# A system takes the fields of a request to ``caller``, and returns the reply.
System = Callable[..., dict[str, Any]]

_CALLER = "benchmarks.versus_redis.caller"
_ROLE_ATTEMPTS = 5
_PERSISTENCE = {
    "Redis that syncs each write": SYNC_EACH_WRITE,
    "Redis without persistence": ("--appendonly", "no"),
}


@contextmanager
def tauraft_systems(directory: Path) -> Iterator[dict[str, System]]:
    """Run a cluster of one and a cluster of three, and yield their callers by the name of the table's row."""
    with _members(directory / "one", 1) as one, _members(directory / "three", 3) as three:
        yield {
            "tauraft, the only member": partial(_ask_member, one, True),
            "tauraft, the leader of three": partial(_ask_member, three, True),
            "tauraft, a follower of three": partial(_ask_member, three, False),
        }


@contextmanager
def redis_systems(directory: Path) -> Iterator[dict[str, System]]:
    """Run a Redis server for each kind of persistence, and yield their callers by the name of the table's row."""
    with ExitStack() as stack:
        systems: dict[str, System] = {}
        for number, (name, options) in enumerate(_PERSISTENCE.items()):
            port = stack.enter_context(redis_server(directory / f"redis-{number}", options))
            caller = stack.enter_context(closing(Worker(["redis", str(port)], str(directory), _CALLER)))
            systems[name] = caller.wait_until_ready().ask
        yield systems


@contextmanager
def _members(directory: Path, count: int) -> Iterator[list[Worker]]:
    directory.mkdir(mode=0o700)  # a state directory of its own keeps this cluster from discovering the other one
    with ExitStack() as stack:
        arguments = [["member", str(directory / f"node-{number}"), str(count)] for number in range(count)]
        members = [stack.enter_context(closing(Worker(one, str(directory), _CALLER))) for one in arguments]
        for member in members:
            member.wait_until_ready()
        wait_until(lambda: members[0].ask(ask="state")["voters"] == count, f"the cluster did not get {count} voters")
        yield members


def _ask_member(members: Sequence[Worker], should_lead: bool, **request: Any) -> dict[str, Any]:
    """Send the request to the leader or to a follower. Repeat it if that member has another role afterwards."""

    def has_role(member: Worker) -> bool:
        return bool(member.ask(ask="state")["is_leader"] == should_lead)

    for _ in range(_ROLE_ATTEMPTS):
        for member in filter(has_role, members):
            reply = member.ask(**request)
            if has_role(member):
                return reply
    raise SystemExit("the leader changed during each measurement; run the benchmark on a machine with less load")
