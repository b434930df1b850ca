from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

import anyio
import pytest
import trio
import trio.testing

from tauraft.discovery.discovery import Found
from tauraft.discovery.static import StaticDiscoverer
from tauraft.errors import DataDirectoryError, WrongKey
from tauraft.formation import messages
from tauraft.formation.decide import BackupVerdict, Options
from tauraft.formation.driver import Formation, Formed, formation_protocol
from tauraft.formation.genesis import AcceptedGenesis, AcceptorRecord, Ballot, Genesis, Voter
from tauraft.limits import MAX_MET
from tauraft.simulator.world import deterministic_scheduling
from tauraft.transport.memory import MemoryNetwork, MemoryTransport
from tests.async_tests import run_on_virtual_clock
from tests.formation.fakes import Replica, Store

pytestmark = pytest.mark.untimed

NAMESPACE = "/raft/a"
REPORT = messages.PeerReport("b", 1, (), 1.0, messages.State.MEMBER, b"c" * 16)


class Leaderless(Replica):
    """A fake replica that has no leader yet, so it cannot accept join requests."""

    async def join(self, request: messages.JoinRequest) -> messages.NotLeader:  # type: ignore[override]
        return messages.NotLeader(None)


class World:
    def __init__(self, seed: int = 0, replica: type[Replica] = Replica) -> None:
        self.replica = replica
        self.random = Random(seed)
        self.network = MemoryNetwork(Random(seed), delay_s=(0.001, 0.02))
        self.stores: dict[str, Store] = {}
        self.formed: dict[str, Formed] = {}
        self.formations: dict[str, Formation] = {}
        self.reasons: dict[str, str] = {}  # the latest reason that each node gave for waiting

    async def node(
        self,
        name: str,
        seeds: list[str],
        *,
        after_s: float = 0.0,
        options: Options | None = None,
        discoverer: type[StaticDiscoverer] = StaticDiscoverer,
        has_other_key: bool = False,
        listen: str | None = None,
        ask_backups: Callable[[], BackupVerdict] | None = None,
        has_cluster_ended: Callable[[], bool] = lambda: False,
        check_founding: Callable[[], object] = lambda: None,
        why_only_joining: Callable[[], str] = lambda: "",
    ) -> None:
        """Run one node until it is cancelled. Each of ``seeds`` is a peer's name, or an address without a peer id."""
        await anyio.sleep(after_s)
        started = trio.current_time()
        if has_other_key:
            self.network.with_other_key.add(name)
        async with self.network.transport(name, address=listen) as transport:
            known = [
                address
                for seed in seeds
                for address in ([seed] if seed.startswith("/") else self.network.transport(seed).addresses)
                if seed != name
            ]
            formation = Formation(
                transport,
                NAMESPACE,
                messages.JoinRequest(name, len(self.stores) + 1, tuple(transport.addresses), "machine", 1),
                self.stores.setdefault(name, Store()),
                options=options or Options(),
                discoverers=[discoverer(known)],
                random=Random(self.random.random()),
                age_s=lambda: trio.current_time() - started,
                waiting=partial(self.reasons.__setitem__, name),
                ask_backups=ask_backups,
                has_cluster_ended=has_cluster_ended,
                check_founding=check_founding,
                why_only_joining=why_only_joining,
            )
            formed = await formation.form()
            self.formed[name], self.formations[name] = formed, formation
            formation.became_member(self.replica(formed.genesis))
            await anyio.sleep_forever()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "gap_s"), [(1, 0.0), (2, 0.0), (3, 0.0), (3, 0.2), (3, 0.5), (5, 0.0), (5, 3.0), (20, 0.0), (20, 0.5)]
)
@pytest.mark.virtual_clock
async def test_nodes_that_list_each_other_as_seeds_form_one_cluster(count: int, gap_s: float) -> None:
    world = World(count)
    names = [f"n{number:02}" for number in range(count)]
    with anyio.move_on_after(60):
        async with anyio.create_task_group() as tasks:
            for number, name in enumerate(reversed(names)):
                tasks.start_soon(partial(world.node, name, names, after_s=number * gap_s))
            while len(world.formed) < count:
                await anyio.sleep(0.1)
            tasks.cancel_scope.cancel()
    assert set(world.formed) == set(names)
    assert len({formed.genesis.cluster_id for formed in world.formed.values()}) == 1


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.virtual_clock
async def test_nodes_with_a_chain_of_seeds_form_one_cluster(count: int) -> None:
    """Each node has only the previous node as a seed, and the first has none.

    They learn of the rest from each other.
    """
    world = World(count)
    names = [f"n{number:02}" for number in range(count)]
    with anyio.move_on_after(60):
        async with anyio.create_task_group() as tasks:
            for number, name in enumerate(names):
                tasks.start_soon(
                    partial(world.node, name, names[max(0, number - 1) : number], options=Options(expect=count))
                )
            while len(world.formed) < count:
                await anyio.sleep(0.1)
            tasks.cancel_scope.cancel()
    assert set(world.formed) == set(names)
    assert len({formed.genesis.cluster_id for formed in world.formed.values()}) == 1


def refuse_founding() -> None:
    raise DataDirectoryError("this would be an accident")


@pytest.mark.parametrize("expect", [None, 1])
@pytest.mark.virtual_clock
async def test_a_node_that_may_not_found_a_cluster_alone_stores_nothing(expect: int | None) -> None:
    world = World()
    with anyio.fail_after(60), pytest.RaisesGroup(DataDirectoryError, flatten_subgroups=True):
        await world.node("a", [], options=Options(expect=expect), check_founding=refuse_founding)
    assert world.stores["a"].load_genesis() is None and world.stores["a"].load_acceptor() == AcceptorRecord()


def test_nodes_that_may_not_found_a_cluster_alone_found_one_together_and_join_it() -> None:
    world, names = World(), list("abcd")
    node = partial(world.node, options=Options(expect=3), check_founding=refuse_founding)
    form(world, *(partial(node, name, names[:3], after_s=5.0 * (name == "d")) for name in names))
    assert set(world.formed) == set(names)


@pytest.mark.parametrize("expect", [None, 3])
@pytest.mark.parametrize("objectors", ["a", "c", "abc"])
@pytest.mark.virtual_clock
async def test_a_node_that_may_only_join_keeps_others_from_founding_until_a_cluster_appears(
    objectors: str, expect: int | None
) -> None:
    world, names = World(), list("abc")
    with anyio.fail_after(120):
        async with anyio.create_task_group() as tasks:
            for name in names:
                objection = partial(str, "its data was set aside" if name in objectors else "")
                options = Options(expect=expect, may_be_alone=False)
                tasks.start_soon(partial(world.node, name, [*names, "d"], options=options, why_only_joining=objection))
            await anyio.sleep(30)
            assert not world.formed
            assert "its data was set aside" in world.reasons.values()
            tasks.start_soon(partial(world.node, "d", [], options=Options(force_bootstrap=True)))
            while len(world.formed) < 4:
                await anyio.sleep(0.1)
            tasks.cancel_scope.cancel()
    assert {formed.genesis.members[0].peer_id for formed in world.formed.values()} == {"d"}


class SeesThemRun(StaticDiscoverer):
    """Reports every peer as running, as local discovery does for a process that is paused or starved of CPU."""

    def look(self) -> list[Found]:
        return [Found(found.peer_id, found.addresses, is_running=True) for found in super().look()]


@pytest.mark.parametrize(("discoverer", "window_s"), [(StaticDiscoverer, 10), (SeesThemRun, 60)])
@pytest.mark.virtual_clock
async def test_a_silent_peer_is_awaited_longer_if_discovery_sees_it_running(
    discoverer: type[StaticDiscoverer], window_s: float
) -> None:
    world = World()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(partial(world.node, "a", ["a", "mute"], discoverer=discoverer))
        await anyio.sleep(window_s - 1)
        assert not world.formed
        await anyio.sleep(5)
        assert set(world.formed) == {"a"}
        tasks.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("started", [2, 3, 4, 7])
def test_expect_3_waits_with_two_nodes_and_forms_one_cluster_of_three_or_more(started: int) -> None:
    world, names = World(started), list("abcdefg")[:started]
    form(world, *(partial(world.node, name, names, options=Options(expect=3)) for name in names))
    assert len({formed.genesis for formed in world.formed.values()}) == (started >= 3)
    assert len(world.formed) == (started if started >= 3 else 0)


@pytest.mark.parametrize("expect", [3, 5])
@pytest.mark.slow
def test_new_nodes_that_meet_each_other_first_join_the_running_cluster(expect: int) -> None:
    """Only x reaches the members at first, and it cannot join yet. The others hear of the members from x."""
    world, old, new = World(), list("abcde")[:expect], list("uvwx")
    options = Options(expect=expect)

    async def story() -> None:
        async with anyio.create_task_group() as tasks:
            for name in old:
                tasks.start_soon(partial(world.node, name, old, options=options))
            await anyio.sleep(10)
            tasks.cancel_scope.cancel()
        world.replica = Leaderless
        world.network.partition(old, new[:-1])
        async with anyio.create_task_group() as tasks:
            for name in old:
                tasks.start_soon(partial(world.node, name, [], options=options))
            tasks.start_soon(partial(world.node, "x", ["a"], options=options))
            for name in new[:-1]:
                tasks.start_soon(partial(world.node, name, new, options=options, after_s=1))
            await anyio.sleep(20)
            assert set(world.formed) == set(old)
            world.network.heal()
            world.replica = Replica
            for formation in world.formations.values():
                formation.became_member(Replica(world.formed["a"].genesis))
            await anyio.sleep(20)
            tasks.cancel_scope.cancel()

    run_on_virtual_clock(story)
    assert set(world.formed) == {*old, *new}
    assert len({formed.genesis for formed in world.formed.values()}) == 1


def test_a_node_that_forms_alone_behind_a_dns_name_warns_of_separate_clusters(caplog: pytest.LogCaptureFixture) -> None:
    """A Kubernetes Service lists no pod while none is ready."""
    world, name = World(), "/dns/app.internal/tcp/4001"
    world.network.names[name] = ()
    form(world, partial(world.node, "a", [name]))
    (warning,) = [message for message in caplog.messages if "SEPARATE clusters" in message]
    assert "expect=N" in warning and "publishNotReadyAddresses" in warning


@pytest.mark.parametrize(
    "expects",
    [(None, 2), (2, None), (None, 3), (3, None), (3, 3, None), (3, None, 3), (None, 3, None), (3, None, None)],
)
@pytest.mark.virtual_clock
async def test_nodes_with_and_without_expect_form_one_cluster(expects: tuple[int | None, ...]) -> None:
    world = World(len(expects))
    names = ["a", "b", "c"][: len(expects)]
    with anyio.move_on_after(60):
        async with anyio.create_task_group() as tasks:
            for name, expect in zip(names, expects, strict=True):
                tasks.start_soon(partial(world.node, name, names, options=Options(expect=expect)))
            while len(world.formed) < len(names):
                await anyio.sleep(0.1)
            tasks.cancel_scope.cancel()
    assert set(world.formed) == set(names)
    assert len({formed.genesis.cluster_id for formed in world.formed.values()}) == 1


@pytest.mark.virtual_clock
async def test_a_non_voter_that_finds_a_genesis_chosen_informs_its_voters() -> None:
    """b and c accepted the genesis while a was offline. All stopped before b, its only voter, knew it was chosen."""
    world = World(3)
    incarnation = 4  # ``World.node`` uses the number of stores plus one
    chosen = Genesis(bytes(16), NAMESPACE, (Voter("b", incarnation),), "b")
    ballot = Ballot(1, "b")
    for name in ("a", "b", "c"):
        world.stores[name] = Store()
    for name in ("b", "c"):
        world.stores[name].acceptor = AcceptorRecord(ballot, AcceptedGenesis(ballot, chosen))
    with anyio.move_on_after(60):
        async with anyio.create_task_group() as tasks:
            for name in ("a", "b", "c"):
                tasks.start_soon(partial(world.node, name, ["a", "b", "c"], options=Options(expect=3)))
            while len(world.formed) < 3:
                await anyio.sleep(0.1)
            tasks.cancel_scope.cancel()
    assert {formed.genesis for formed in world.formed.values()} == {chosen}


@pytest.mark.virtual_clock
async def test_founders_learn_the_genesis_from_each_other_before_there_is_a_leader() -> None:
    """Two of the three chosen voters must start before there can be a leader that accepts join requests."""
    world = World(3, replica=Leaderless)
    names = ["a", "b", "c"]
    with anyio.move_on_after(60):
        async with anyio.create_task_group() as tasks:
            for name in names:
                tasks.start_soon(partial(world.node, name, names, options=Options(expect=3)))
            while len(world.formed) < 3:
                await anyio.sleep(0.1)
            tasks.cancel_scope.cancel()
    assert set(world.formed) == set(names)
    (genesis,) = {formed.genesis for formed in world.formed.values()}
    assert {voter.peer_id for voter in genesis.voters} == set(names)


def form(world: World, *nodes: Callable[[], Awaitable[None]], patience_s: float = 60) -> None:
    """Run the nodes until all have joined a cluster, or until ``patience_s`` has passed."""

    async def story() -> None:
        with anyio.move_on_after(patience_s):
            async with anyio.create_task_group() as tasks:
                for node in nodes:
                    tasks.start_soon(node)
                while len(world.formed) < len(nodes):
                    await anyio.sleep(0.1)
                tasks.cancel_scope.cancel()

    run_on_virtual_clock(story)


@pytest.mark.parametrize("expect", [None, 3])
@pytest.mark.parametrize("gap_s", [0.0, 1.0])
@pytest.mark.slow
def test_nodes_that_know_only_addresses_form_one_cluster(expect: int | None, gap_s: float) -> None:
    """All nodes get the same list, which includes their own address and one address at which nobody listens."""
    world = World(3)
    addresses = ["/memory/a", "/memory/b", "/memory/c", "/memory/gone"]
    options = Options(expect=expect)
    form(
        world,
        *(
            partial(world.node, name, addresses, options=options, after_s=number * gap_s)
            for number, name in enumerate("cab")
        ),
    )
    assert set(world.formed) == {"a", "b", "c"}
    assert len({formed.genesis.cluster_id for formed in world.formed.values()}) == 1


def test_every_address_behind_a_name_is_a_peer_once_it_is_found() -> None:
    world = World(3)
    name = "/dns/app.internal/tcp/4001"
    world.network.names[name] = ()

    async def the_name_server_learns() -> None:
        await anyio.sleep(5)
        world.network.names[name] = ("/memory/a", "/memory/b", "/memory/c")

    async def story() -> None:
        with anyio.fail_after(60):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(the_name_server_learns)
                for node in "abc":
                    tasks.start_soon(partial(world.node, node, [name], options=Options(expect=3)))
                while len(world.formed) < 3:
                    await anyio.sleep(0.1)
                tasks.cancel_scope.cancel()

    run_on_virtual_clock(story)
    assert len({formed.genesis.cluster_id for formed in world.formed.values()}) == 1


@pytest.mark.virtual_clock
async def test_a_node_waits_out_the_discovery_window_for_an_unreachable_seed() -> None:
    world = World()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(partial(world.node, "a", ["/memory/gone"]))
        await anyio.sleep(9)
        assert not world.formed
        await anyio.sleep(3)
        assert set(world.formed) == {"a"}
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize("expect", [None, 2])
def test_a_seed_with_another_key_does_not_block_formation(expect: int | None) -> None:
    """This happens when the address of a retired host is reassigned to a host of another cluster."""
    world = World()
    addresses = ["/memory/a", "/memory/b", "/memory/x"]
    form(
        world,
        partial(world.node, "a", addresses, options=Options(expect=expect)),
        partial(world.node, "b", addresses, options=Options(expect=expect), after_s=3.0),
        partial(world.node, "x", [], has_other_key=True),
    )
    assert set(world.formed) == {"a", "b", "x"}
    assert world.formed["a"].genesis == world.formed["b"].genesis != world.formed["x"].genesis


@pytest.mark.parametrize("expect", [None, 3])
def test_a_node_whose_only_seed_has_another_key_raises_wrong_key(expect: int | None) -> None:
    world = World()
    told: list[WrongKey] = []

    async def with_another_key() -> None:
        try:
            await world.node("x", ["/memory/a"], options=Options(expect=expect), has_other_key=True)
        except* WrongKey as group:
            told.extend(error for error in group.exceptions if isinstance(error, WrongKey))

    form(world, partial(world.node, "a", []), with_another_key, patience_s=30)
    assert set(world.formed) == {"a"}
    assert [str(error) for error in told] == ["a and x have no encryption key in common"]


@pytest.mark.parametrize("before_s", [pytest.param(0.0, marks=pytest.mark.slow), 20.0])
@pytest.mark.slow
def test_a_peer_that_reports_thousands_of_peers_does_not_block_joining(before_s: float) -> None:
    """The peer sends its lists either before or after the cluster has formed."""
    world = World()
    kept: list[int] = []

    async def talker() -> None:
        await anyio.sleep(before_s)
        async with world.network.transport("talker") as transport:
            for number in range(4):
                known = tuple(messages.KnownPeer(f"{number}/{one}", ("/memory/nobody",)) for one in range(12_000))
                report = messages.PeerReport("talker", 1, (), 1e9, messages.State.UNDECIDED, known=known)
                stream = await transport.connect(formation_protocol(NAMESPACE), addresses=["/memory/a"])
                stream.send(messages.encode(messages.Hello(report)))
                answer = messages.decode((await stream.receive())[0])
                assert isinstance(answer, messages.HelloAnswer)
                kept.append(len(answer.report.known))

    async def story() -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(partial(world.node, "a", ["/memory/gone"]))
            await anyio.sleep(0.1)
            await talker()
            tasks.start_soon(partial(world.node, "b", ["a"]))
            while len(world.formed) < 2:
                await anyio.sleep(0.1)
            tasks.cancel_scope.cancel()

    run_on_virtual_clock(story)
    assert world.formed["a"].genesis == world.formed["b"].genesis
    assert max(kept) <= (0 if before_s else MAX_MET)


class Witness(Store):
    """A store that checks that all nodes accept the same genesis for a ballot. Otherwise two could be chosen."""

    accepted: dict[Ballot, Genesis]

    def save_acceptor(self, record: AcceptorRecord) -> None:
        super().save_acceptor(record)
        if record.accepted is not None:
            of_others = self.accepted.setdefault(record.accepted.ballot, record.accepted.genesis)
            assert of_others == record.accepted.genesis, f"two geneses have the ballot {record.accepted.ballot}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10, 20))
def test_a_ballot_never_has_two_geneses_despite_restarts_and_a_surplus_node(seed: int) -> None:
    """Three nodes with ``expect=3`` crash at random, while a surplus fourth node keeps starting and stopping."""
    world, random, accepted = World(seed), Random(seed), dict[Ballot, Genesis]()
    for name in "abcd":
        store = world.stores[name] = Witness()
        store.accepted = accepted

    async def node(name: str, seeds: list[str], is_at_peace: Callable[[], bool]) -> None:
        """Keep restarting the node, as a supervisor does."""
        while name != "d" or not is_at_peace():
            with anyio.move_on_after(random.uniform(0.05, 1.0) if not is_at_peace() else 1000):
                await world.node(name, seeds, options=Options(expect=3))
            await anyio.sleep(random.uniform(0.0, 0.3))

    async def story() -> None:
        with anyio.fail_after(200):
            async with anyio.create_task_group() as tasks:
                for name in "abc":
                    tasks.start_soon(node, name, ["a", "b", "c"], lambda: trio.current_time() > 15)
                tasks.start_soon(node, "d", [random.choice("abc")], lambda: trio.current_time() > 12)
                while len(set(world.formed) - {"d"}) < 3:
                    await anyio.sleep(0.1)
                tasks.cancel_scope.cancel()

    with deterministic_scheduling(seed):
        run_on_virtual_clock(story)
    assert len({world.formed[name].genesis for name in "abc"}) == 1


def test_an_answer_with_a_forged_peer_id_is_ignored() -> None:
    """A forged answer could otherwise make a member leave its cluster."""
    heard: list[messages.PeerReport | None] = []
    names = iter(("b", "liar"))

    async def story() -> None:
        network = MemoryNetwork(Random(1))
        async with network.transport("a") as own, network.transport("liar") as theirs:
            formation = Formation(
                own, NAMESPACE, messages.JoinRequest("a", 1, (), "machine", 1), Store(), options=Options(), random=Random(1),
                age_s=trio.current_time,
            )  # fmt: skip

            async def answer(stream: Any) -> None:
                await stream.receive()
                stream.send(messages.encode(messages.HelloAnswer(replace(REPORT, peer_id=next(names)))))

            theirs.serve(formation_protocol(NAMESPACE), answer)
            for _ in range(2):
                heard.append(await formation.meet("liar", theirs.addresses))

    run_on_virtual_clock(story)
    assert heard[0] is None and heard[1] is not None


def test_a_node_with_expect_looks_up_every_name_before_it_forms_a_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async def slowly(transport: MemoryTransport, address: str) -> tuple[str, ...]:
        await anyio.sleep(3)
        return ("/memory/a",)

    monkeypatch.setattr(MemoryTransport, "resolve", slowly)
    world, options = World(), Options(expect=1, bootstrap_timeout_s=0.0)
    form(
        world,
        partial(world.node, "a", [], options=options),
        partial(world.node, "b", ["/dns/app.internal/tcp/4001"], options=options, after_s=1),
    )
    assert world.formed["a"].genesis == world.formed["b"].genesis


def test_a_waiting_node_finds_the_node_that_replaced_its_seed() -> None:
    """Only b lists the other's address, and the replacement has another peer id."""
    world, options = World(), Options(expect=3)

    async def replaced_seed() -> None:
        with anyio.move_on_after(2):
            await world.node("gone", [], options=options, listen="seed")
        await world.node("a", [], options=options, listen="seed")

    form(
        world,
        replaced_seed,
        partial(world.node, "b", ["/memory/seed"], options=options),
        partial(world.node, "c", ["/memory/seed"], options=options, after_s=3),
        patience_s=20,
    )
    assert set(world.formed) == set("abc")


@pytest.mark.slow
def test_dead_addresses_in_dns_delay_nodes_with_expect_only_briefly() -> None:
    world, name, dead = World(), "/dns/app.internal/tcp/4001", [f"x{number}" for number in range(16)]
    world.network.names[name] = tuple(f"/memory/{one}" for one in (*"abc", *dead))

    async def with_dead_addresses() -> None:
        async with anyio.create_task_group() as tasks:
            for one in dead:  # a running node behind a cut link makes a call time out, as a vanished host does
                tasks.start_soon(partial(world.node, one, [], options=Options(expect=99)))
            world.network.partition("abc", dead)
            await world.node("a", [name], options=Options(expect=3))

    others = (partial(world.node, one, [name], options=Options(expect=3)) for one in "bc")
    form(world, with_dead_addresses, *others, patience_s=20)
    assert set(world.formed) == set("abc")


def test_nodes_name_the_dead_voter_of_a_genesis_that_they_cannot_replace() -> None:
    """a died after b had accepted its genesis, so it may have founded that cluster."""
    world, ballot = World(), Ballot(1, "a")
    world.stores["b"] = Store()
    genesis = Genesis(bytes(16), NAMESPACE, (Voter("a", 1),), "a")
    world.stores["b"].acceptor = AcceptorRecord(ballot, AcceptedGenesis(ballot, genesis))
    form(world, *(partial(world.node, name, ["b", "c"], options=Options(expect=2)) for name in "bc"), patience_s=10)
    assert not world.formed
    assert "first voters (a)" in world.reasons["b"] and "tauraft set-aside" in world.reasons["b"]


@pytest.mark.slow
@pytest.mark.parametrize("expect", [None, 3])
@pytest.mark.virtual_clock
async def test_new_nodes_wait_for_the_backup_storage_and_then_have_one_first_voter(expect: int | None) -> None:
    world, names = World(), list("abcde")

    def verdict() -> BackupVerdict:
        return BackupVerdict("unreachable") if trio.current_time() < 40 else BackupVerdict(must_restore=True)

    async with anyio.create_task_group() as tasks:
        for name in names:
            tasks.start_soon(partial(world.node, name, names, options=Options(expect=expect), ask_backups=verdict))
        await anyio.sleep(39)
        assert not world.formed
        await anyio.sleep(10)
        tasks.cancel_scope.cancel()
    (genesis,) = {world.formed[name].genesis for name in names}
    assert len(genesis.voters) == 1


@pytest.mark.slow
@pytest.mark.parametrize("expect", [None, 2])
@pytest.mark.parametrize("lacking", ["a", "c", "ab"])
@pytest.mark.virtual_clock
async def test_new_nodes_form_no_cluster_if_only_some_have_a_backup_url(expect: int | None, lacking: str) -> None:
    world, names = World(), list("abc")
    async with anyio.create_task_group() as tasks:
        for name in names:
            ask = None if name in lacking else partial(BackupVerdict, must_restore=True)
            tasks.start_soon(partial(world.node, name, names, options=Options(expect=expect), ask_backups=ask))
        await anyio.sleep(20)
        tasks.cancel_scope.cancel()
    assert not world.formed


@pytest.mark.virtual_clock
async def test_a_new_node_does_not_inherit_the_names_of_all_earlier_members() -> None:
    world, names = World(), list("abcdef")
    async with anyio.create_task_group() as tasks:
        for number, name in enumerate(names):
            tasks.start_soon(partial(world.node, name, names[:number][-1:], after_s=20 * number))
            if number:
                world.network.partition([name], names[: number - 1])
        await anyio.sleep(20 * len(names))
        report = await world.formations["e"].meet("f", ["/memory/f"])
        assert report is not None and [peer.peer_id for peer in report.known] == ["e"]
        tasks.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ended_at_s", "restores"), [(20, True), (0, True), (1000, False)], ids=["ended", "members-answer", "running"]
)
def test_new_nodes_that_met_a_cluster_replace_it_only_if_the_folder_shows_its_end(
    ended_at_s: float, restores: bool
) -> None:
    """Only x meets the members, which disappear after 20 s. y and z hear of them from x."""
    world, old, new, options = World(replica=Leaderless), list("abc"), list("xyz"), Options(expect=3)

    def has_cluster_ended() -> bool:
        return trio.current_time() >= ended_at_s

    async def story() -> None:
        node = partial(
            world.node, options=options, ask_backups=BackupVerdict, has_cluster_ended=has_cluster_ended, after_s=10
        )
        world.network.partition(old, new[1:])
        async with anyio.create_task_group() as tasks:
            for name in old:
                tasks.start_soon(partial(world.node, name, old, options=options))
            for name in new:
                tasks.start_soon(node, name, ["a"] if name == "x" else new)
            await anyio.sleep(20)
            assert set(world.formed) == set(old)
            world.network.partition(old, new)
            await anyio.sleep(40)
            tasks.cancel_scope.cancel()

    run_on_virtual_clock(story)
    assert set(world.formed) == {*old, *(new if restores else ())}
    assert len({formed.genesis for formed in world.formed.values()}) == 1 + restores


@pytest.mark.parametrize("seed", ["x", "/memory/x"])
def test_a_wait_blames_the_key_of_a_peer_only_while_that_peer_refuses_it(seed: str) -> None:
    world, earlier = World(), list[str]()

    async def with_another_key() -> None:
        with anyio.move_on_after(5):
            await world.node("x", [], options=Options(expect=3), has_other_key=True)
        earlier.append(world.reasons["a"])

    form(world, partial(world.node, "a", [seed], options=Options(expect=3)), with_another_key, patience_s=9)
    assert "/memory/x" in earlier[0] and "does not have this node's key" in earlier[0] and "firewall" not in earlier[0]
    assert "knows of /memory/x" in world.reasons["a"] and "this node's key" not in world.reasons["a"]
