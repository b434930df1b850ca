"""A process of a release, for ``test_installed_over.py``: python installed_over.py member|client|preloaded|COMMAND...

It prints a line when it has started and finished its imports. It then evaluates the expressions that ``Worker.ask``
sends, unless it runs a command of the command line. Import as little as possible here, because each import hides a case.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Any

import tauraft

NAMESPACE = "/raft/test"
exits = ExitStack()


def uses(cluster: Any, name: str) -> Iterator[Any]:
    """Use each primitive. The caller awaits or enters whatever needs that."""
    yield cluster.lock(name, ttl=60)
    yield cluster.lock_all([name])
    yield cluster.semaphore(name, 1)
    yield cluster.rwlock(name).write
    yield cluster.lease(60)
    yield cluster.kv.put(name, b"1")
    yield cluster.kv.watch(name)
    yield cluster.counter(name).add()
    yield cluster.ids(name).next()
    yield cluster.queue(name).put(b"1")
    yield cluster.queue(name).claim()
    yield cluster.gate(name).open()
    yield cluster.gate(name).wait()
    yield cluster.latch(name, 1).count_down()
    yield cluster.latch(name, 1).wait()
    yield cluster.double_barrier(name, 1)
    yield cluster.cyclic_barrier(name, 1).wait()
    yield cluster.leadership(name)
    yield cluster.group(name).join()
    yield cluster.partitioner(name, 1)
    yield cluster.once(name).run(lambda turn: b"1")
    yield cluster.rate_limit(name, 1, 1).acquire()
    yield cluster.schedules.list()


def use_handles(cluster: Any) -> None:
    for use in uses(cluster, f"sync-{os.getpid()}"):
        if hasattr(use, "__enter__"):
            with use:
                pass
    asyncio.run(use_async_handles())


async def use_async_handles() -> None:
    async with tauraft.AsyncClient(NAMESPACE) as client:
        for use in uses(client, f"async-{os.getpid()}"):
            result = await use if inspect.iscoroutine(use) else use
            if hasattr(result, "__aenter__"):
                async with result:
                    pass


def job(tick: object) -> None:
    Path("spawned").touch()


def spawn_job(cluster: Any) -> None:
    cluster.cron("@yearly", name="spawned", process="spawn", run_now=True)(job)


def use_plugin(cluster: Any) -> None:
    seats = import_module("acme_seats").Seats1
    cluster.submit(seats.build(1))
    cluster.submit(seats.reserve(0, "alice", 3600))
    assert cluster.query(seats.guests()) == {0: "alice"}


def doctor(cluster: Any) -> str:
    assert cluster.examine().members
    return repr(import_module("tauraft.cli.doctor")._plugin_findings(cluster))


def serve(cluster: Any) -> None:
    exits.enter_context(import_module("tauraft.http").serve(cluster, "127.0.0.1:0"))


def foreign_modules() -> list[str]:
    """Return the modules that did not come from the test's folder, as those of an editable install would."""
    ours = {name: module for name, module in sys.modules.copy().items() if name.startswith("tauraft")}
    return [name for name, module in ours.items() if not str(module.__file__).startswith(os.environ["PYTHONPATH"])]


def after_imports(report: Callable[[], object]) -> None:
    """Call ``report`` when the node has finished the imports that follow its start."""
    module: Any = import_module("tauraft.node.remaining_imports")
    original = module.finish_imports

    async def finish_imports(*arguments: Any, **options: Any) -> None:
        await original(*arguments, **options)
        report()

    module.finish_imports = finish_imports


def start_member() -> Any:
    imported = threading.Event()
    after_imports(imported.set)
    for module in ("tauraft.cli", "tauraft.console", "tauraft.holds", "tauraft.http"):
        import_module(module)  # as a plugin does that has a command, a page, a handle and a route in one file
    plugins = [import_module("acme_seats").Seats1]
    backup_url = os.path.abspath("backups")
    cluster = tauraft.Cluster(NAMESPACE, expect=1, plugins=plugins, backup_url=backup_url, on_close="stay")
    exits.enter_context(cluster)
    imported.wait()
    return cluster


def preload() -> Any:
    """Create a cluster object without starting it, as the master of a forking server does."""
    import_module("tauraft.cli")
    return tauraft.Cluster(NAMESPACE, expect=1, plugins=[import_module("acme_seats").Seats1])


def start_twice(cluster: Any) -> None:
    with cluster:
        use_plugin(cluster)
    with cluster:  # this loads the snapshot of the first close
        assert cluster.query(import_module("acme_seats").Seats1.guests()) == {0: "alice"}
    import_module("tauraft.cli.supervisor")  # as the first call of ``long_running`` does


def start_client() -> Any:
    return exits.enter_context(tauraft.Client(NAMESPACE))


def main(kind: str) -> None:
    starts = {"member": start_member, "client": start_client, "preloaded": preload}
    if kind not in starts:
        after_imports(lambda: print("ready", flush=True))
        sys.exit(import_module("tauraft.cli.main").main())
    with exits:
        cluster = starts[kind]()
        print("ready", flush=True)
        for line in sys.stdin:
            try:
                answer = {"value": eval(json.loads(line), globals() | {"cluster": cluster})}
            except Exception as error:
                answer = {"error": [type(error).__name__, traceback.format_exc()]}
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
