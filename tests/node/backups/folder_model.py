"""A model of the rule by which a backup folder names the current cluster (SAFETY 84, 85), and its exhaustive search.

Each node stands for a whole cluster of disposable members. Each step is one request to the storage, so a node can pause
between any two requests. At any point, it can also crash or see a request fail, and then start again with or without its
disk. The model has no clock: a wait of 30 s can end at any moment, and the state records whom it has wrongly given up.

One of two nodes may also bring the disk of a stranger: a cluster that was restored elsewhere and has a higher revision.

The model leaves out Raft, differences among a cluster's members, and formation.
``ownership_model`` adds keys, manual restores, recoveries, copied folders and changed URLs.

    python -m tests.node.backups.folder_model NODES GENERATIONS
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

Cluster: TypeAlias = tuple[int, ...]  # the generation and the founder, followed by those of each predecessor
NONE: Final[Cluster] = (0, 0)
STRANGER: Final[Cluster] = (99, 99)
SERVING: Final = ("serve", "renew")


class Node(NamedTuple):
    step: str = "start"  # what the node does next
    disk: Cluster = NONE
    seen: Cluster = NONE  # the cluster that a new node has found to have ended
    is_outdated: bool = False  # the sign has changed since then
    mark: Cluster = NONE  # the mark of a stop that its announcement keeps
    has_bid: bool = False
    is_overlooked: bool = False  # its cluster was taken for gone while it ran
    has_checked: bool = False  # it has read the folder since the last claim


class State(NamedTuple):
    nodes: tuple[Node, ...]
    current: Cluster = NONE  # the highest claim
    stopped: Cluster = NONE  # the cluster that the sign marks as stopped
    has_stalled: bool = False  # a bid has expired although its node was still using it
    has_lost_data: bool = False  # a member has given up a cluster from which the current one does not descend
    has_lost_folder: bool = False  # a cluster has become foreign although no bid has expired


def descends(cluster: Cluster, ancestor: Cluster) -> bool:
    return len(cluster) > len(ancestor) and cluster[-len(ancestor) :] == ancestor


def violation(state: State) -> str:
    if state.has_lost_data:
        return "a member has given up its data without proof of a successor"
    if state.current == STRANGER:
        return "a stranger has taken over the folder"
    if state.has_lost_folder:
        return "a cluster has lost the folder to one that is not its successor, although no bid has expired"
    serving = [node for node in state.nodes if node.step in SERVING]
    if sum(node.has_checked for node in serving) > 1:
        return "two clusters serve as the current one after both have read the folder"
    punctual = [] if state.has_stalled else [node for node in serving if not node.is_overlooked]
    if len(punctual) > 1:
        return "two clusters serve although nobody was silent"
    if any(node.disk != state.current for node in punctual):
        return "a cluster that the folder does not name serves although it was not silent"
    return ""


def moves(state: State, number: int, generations: int, without: str) -> Iterator[tuple[str, State]]:
    """Yield what node ``number`` can do next. ``without`` names a part of the rule to leave out."""
    me = state.nodes[number]
    own = me.disk if me.disk != NONE else (me.seen[0] + 1, number, *(NONE if without == "predecessor" else me.seen))

    def become(node: Node, base: State = state) -> State:
        return base._replace(nodes=(*base.nodes[:number], node, *base.nodes[number + 1 :]))

    def go(step: str, base: State = state, **changes: Any) -> State:
        return become(base.nodes[number]._replace(step=step, **changes), base)

    def mark(steps: tuple[str, ...], **changes: Any) -> State:
        return state._replace(nodes=tuple(one._replace(**changes) if one.step in steps else one for one in state.nodes))

    def signed(stopped: Cluster = NONE) -> State:
        return mark(("bid", "list bids", "check"), is_outdated=True)._replace(stopped=stopped)

    def give_way() -> tuple[str, State]:
        is_proven = descends(state.current, own)
        if is_proven or without == "proof to give up":
            return "is superseded", become(Node())._replace(has_lost_data=not is_proven)
        # A foreign cluster neither signs nor claims, so the model need not follow it.
        return "is foreign", become(Node())._replace(has_lost_folder=own != STRANGER and not state.has_stalled)

    if len(state.nodes) == 2 and me == Node() and state.current != NONE:
        yield "brings a stranger's disk", become(Node("check", STRANGER))
    # A bid that is left behind only makes others wait, so it can be dropped at once.
    yield "crashes", become(Node(disk=me.disk))
    yield "is replaced", become(Node())
    if me.has_bid:
        yield "stalls until its bid expires", go(me.step, has_bid=False)._replace(has_stalled=True)
    match me.step:
        case "start" if me.disk != NONE:
            yield "returns with its disk", go("serve" if without == "check at start" else "bid")
        case "start" if state.current[0] < generations:
            if state.stopped == state.current:
                yield "finds the folder free", go("bid", seen=state.current)
            silent = mark(("read back", "withdraw", *SERVING), is_overlooked=True)
            yield "sees 30 s of silence", go("bid", silent, seen=state.current)
        case "bid":
            yield "bids", go("list bids", has_bid=True)
        case "list bids":
            if without == "bid" or sum(one.has_bid for one in state.nodes) == me.has_bid:
                yield "sees no other bid", go("check")
        case "check" if me.disk != NONE:
            if state.current == own:
                yield "finds its cluster named", go("read back" if without == "sign at start" else "sign")
            elif own > state.current and without == "proof to claim":
                yield "relies on its revision", go("claim")
            else:
                yield give_way()
        case "check":
            if without == "second look" or (state.current == me.seen and not me.is_outdated):
                yield "finds the folder unchanged", go("announce", is_outdated=False, mark=state.stopped)
        case "announce":
            yield "announces itself", go("claim", signed(me.mark), mark=NONE)
        case "claim":
            claimed = mark(("withdraw", *SERVING), has_checked=False)._replace(current=max(state.current, own))
            yield "claims", go("sign", claimed)
            yield "loses its claim", go("read back")
        case "sign":
            yield "signs", go("read back", signed(), is_outdated=False)
        case "read back":
            if state.current == own or without == "read back":
                yield "reads back", go("withdraw", disk=own, seen=NONE, has_checked=True)
        case "withdraw":
            yield "begins to serve", go("serve", has_bid=False)
        case "serve" if state.current == own or without == "check at each sign":
            yield "reads the folder", go("renew", has_checked=True)
        case "serve":
            yield give_way()
        case "renew":
            yield "signs", go("serve", signed())
            yield "stops", become(Node(disk=own), signed(own))


def explore(nodes: int, generations: int, without: str = "") -> tuple[int, list[str]]:
    def all_moves(state: State) -> Iterator[tuple[str, State]]:
        for number in range(nodes):
            for action, after in moves(state, number, generations, without):
                yield sys.intern(f"node {number} {action}"), after

    return search(State((Node(),) * nodes), all_moves, violation)


def search[S](
    first: S,
    moves_from: Callable[[S], Iterable[tuple[str, S]]],
    violation_in: Callable[[S], str],
    steps: float = math.inf,
) -> tuple[int, list[str]]:
    """Return the number of states visited, and the shortest history that ends in a violation, if there is one."""
    reached: dict[S, tuple[S, str] | None] = {first: None}
    queue = deque([(first, 0)])
    while queue:
        state, depth = queue.popleft()
        if problem := violation_in(state):
            history = [problem]
            while (origin := reached[state]) is not None:
                state, action = origin
                history.append(action)
            return len(reached), history[::-1]
        for action, after in moves_from(state) if depth < steps else ():
            if after not in reached:
                reached[after] = state, action
                queue.append((after, depth + 1))
    return len(reached), []


if __name__ == "__main__":
    states, found = explore(int(sys.argv[1]), int(sys.argv[2]))
    print(f"{states} states", *found, sep="\n")
    sys.exit(bool(found))
