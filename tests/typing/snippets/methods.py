"""Calls of methods that are their own messages. A ``type: ignore`` that is not needed is an error."""

from datetime import timedelta
from typing import assert_type

import tauraft
from tauraft.fsm import FSM, Command, Context, Query, QueryContext, Table, answers, applies
from tauraft.http import expose


class Tally(FSM, name="acme.tally"):
    sums: Table[str, int]

    @applies
    def add(self, context: Context, name: str, amount: int = 1) -> int:
        self.sums[name] = self.total(name) + amount
        return self.sums[name]

    @applies
    def add_twice(self, context: Context, *, name: str) -> None:
        assert_type(self.add(context, name), int)
        assert_type(context.run(Tally.total(name)), int)
        context.schedule(name, timedelta(hours=1), Tally.add(name))
        self.add(name)  # type: ignore[call-arg, arg-type]

    @answers
    def total(self, name: str) -> int:
        return self.sums.get(name, 0)

    @answers
    def is_after(self, context: QueryContext, revision: int) -> bool:
        return context.revision > revision


class TallyV2(Tally, version=2):
    @applies
    def add(self, context: Context, name: str, amount: int = 1) -> int:
        return super().add(context, name, 2 * amount)

    @answers
    def total(self, name: str) -> int:
        return super().total(name)


class Reset(Command[int], fsm="acme.tally"): ...


class WrongAnswer(Tally, version=3):
    @applies(Reset, uses_reserve=True)  # type: ignore[arg-type]
    def reset(self, command: Reset, context: Context) -> str:
        return ""


async def right(cluster: tauraft.Cluster, async_cluster: tauraft.AsyncCluster) -> None:
    assert_type(Tally.add("hits"), Command[int])
    assert_type(Tally.is_after(3), Query[bool])
    assert_type(cluster.submit(TallyV2.add("hits", amount=3)), int)
    assert_type(await async_cluster.query(Tally.total(name="hits")), int)
    cluster.transaction(Tally.add("hits"), Tally.add_twice(name="hits"))
    expose(Tally, Tally.add)


def wrong(cluster: tauraft.Cluster) -> None:
    Tally.add("hits", "three")  # type: ignore[arg-type]
    Tally.add()  # type: ignore[call-arg]
    Tally.add("hits", by=3)  # type: ignore[call-arg]
    Tally.total(3)  # type: ignore[arg-type]
    Tally.is_after("3")  # type: ignore[arg-type]
    cluster.query(Tally.add("hits"))  # type: ignore[arg-type]
