"""Extends the model of the backup folder with what operators do (SAFETY 84, 85, 86).

They restore and recover by hand, copy the folder, copy it again, and change URLs. ``folder_model`` shows that turns exclude
each other, so a whole turn is one step here, and a running cluster is never taken for silent. Each cluster is one
disposable member. Fields marked "truth" are known only to the checks, and not to the rules.

    python -m tests.node.backups.ownership_model CLUSTERS [PART_TO_LEAVE_OUT ...]
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from tests.node.backups.folder_model import search

Backup: TypeAlias = tuple[int, int]  # the cluster and its revision; a later cluster outranks an earlier one
FOLDER_AT: Final = {"original": 0, "alias": 0, "copy": 1}  # two of the URLs are spellings of one folder

# Each part of the rules, with the violation that it prevents.
PARTS: Final = {
    "wait for the end": "a manual restore has replaced a running cluster",
    "remember a live cluster": "a manual restore has claimed after it saw a live cluster",
    "serve only with the claim": "a manual restore serves beside the cluster that the folder names",
    "claim after an inspection": "an inspection has cost a restore its claim",
    "no backup since the inspection": "an inspected restore has replaced later writes",
    "record the URL": "a claim in a copy has cost a cluster its data",
    "record the revision": "a claim in an outdated copy has stopped a cluster",
    "doubt another URL": "a cluster has resumed in the folder in which it was replaced",
    "give way at the same URL": "a cluster was not superseded in its own folder",
    "heed a leader": "a node has restored beside a leader that is not superseded",
    "write only with a key": "a cluster has written to a folder without its key",
    "wait for an unnamed cluster": "a node has restored although an unnamed cluster has the newest backup",
    "wait for a continued cluster": "a node has restored a rehearsal in place of later writes",
    "keep what is lacking": "a successor has deleted writes that it lacks",
}
PARTS_OF_0_6_0: Final = ("doubt another URL", "give way at the same URL", "wait for an unnamed cluster")


class Claim(NamedTuple):
    cluster: int
    predecessor: int = -1
    seen: int = 0  # the predecessor's highest revision in the folder
    made_in: int = 0  # truth


class Folder(NamedTuple):
    claims: frozenset[Claim] = frozenset()
    backups: frozenset[Backup] = frozenset()

    @property
    def current(self) -> int:
        return max(self.claims).cluster

    @property
    def succession(self) -> dict[int, Claim]:
        """The claim that has replaced each predecessor of the current cluster."""
        found, cluster = {}, self.current
        for claim in sorted(self.claims, reverse=True):
            if claim.cluster == cluster and claim.predecessor >= 0:
                found[cluster := claim.predecessor] = claim
        return found

    def newest(self, cluster: int) -> int:
        return max((revision for owner, revision in self.backups if owner == cluster), default=0)


class Cluster(NamedTuple):
    step: str  # "stopped", "running" or "gone"
    url: str
    source: Backup = (-1, 0)
    pending: str = ""  # "restore" or "recovery", until the cluster has claimed
    has_key: bool = True
    revision: int = 0
    home: str = ""  # the URL at which it was last current
    saved: int = 0  # the revision of its newest backup there
    has_seen_life: bool = False
    is_inspected: bool = False
    is_outdated: bool = False  # the folder's cluster has written a backup since the inspection


class State(NamedTuple):
    clusters: tuple[Cluster, ...] = (Cluster("running", "original", home="original"),)
    folders: tuple[Folder, ...] = (Folder(frozenset({Claim(0)}), frozenset({(0, 0)})),)
    has_changed_url: bool = False
    broken: str = ""  # the part whose violation has occurred

    def with_cluster(self, number: int, **changes: Any) -> State:
        changed = self.clusters[number]._replace(**changes)
        return self._replace(clusters=(*self.clusters[:number], changed, *self.clusters[number + 1 :]))

    def with_folder(self, place: int, folder: Folder) -> State:
        return self._replace(folders=(*self.folders[:place], folder, *self.folders[place + 1 :]))

    def check(self, part: str, is_violated: bool) -> State:
        return self._replace(broken=f"{self.broken}{PARTS[part]}. ") if is_violated else self

    def is_alive(self, place: int) -> bool:
        named = self.clusters[self.folders[place].current]
        return named.step == "running" and FOLDER_AT[named.url] == place

    @property
    def urls(self) -> list[str]:
        return [url for url, place in FOLDER_AT.items() if place < len(self.folders)]


def claim(state: State, number: int) -> State:
    url = state.clusters[number].url
    folder = state.folders[place := FOLDER_AT[url]]
    made = Claim(number, folder.current, folder.newest(folder.current), place)
    state = state.with_folder(place, Folder(folder.claims | {made}, folder.backups | {(number, 0)}))
    return state.with_cluster(number, step="running", pending="", home=url, is_inspected=False, is_outdated=False)


def start_restored(state: State, number: int, without: Collection[str]) -> State:
    me = state.clusters[number]
    folder, is_alive = state.folders[FOLDER_AT[me.url]], state.is_alive(FOLDER_AT[me.url])
    if is_alive and "wait for the end" not in without:
        return state.with_cluster(number, has_seen_life=True)
    if me.has_seen_life and "remember a live cluster" not in without:
        return state
    serving = state.with_cluster(number, step="running", pending="")
    if not me.has_key or me.source[0] not in (folder.current, *folder.succession):
        return serving
    if me.is_inspected and "claim after an inspection" in without:
        return serving.check("claim after an inspection", not (me.is_outdated or is_alive))
    if number < folder.current or (me.is_outdated and "no backup since the inspection" not in without):
        return serving.check("serve only with the claim", True) if "serve only with the claim" in without else state
    state = claim(state, number).check("wait for the end", is_alive).check("remember a live cluster", me.has_seen_life)
    return state.check("no backup since the inspection", me.is_outdated)


def read_folder(state: State, number: int, without: Collection[str]) -> State:
    """Return the state after a member has checked the folder, at its start or while it runs."""
    me = state.clusters[number]
    folder = state.folders[place := FOLDER_AT[me.url]]
    if me.pending == "restore":
        return start_restored(state, number, without)
    if me.pending and number > folder.current and me.source[0] in (folder.current, *folder.succession):
        return claim(state, number)
    if folder.current == number:
        return state.with_cluster(number, step="running", home=me.url, saved=folder.newest(number))
    if (successor := folder.succession.get(number)) is None:
        return state.with_cluster(number, step="running", pending="")
    if me.saved > successor.seen and "record the revision" not in without:
        step = "running"
    elif me.home == me.url or "record the URL" in without:
        step = me.step if "give way at the same URL" in without else "gone"
    else:
        step = "running" if "doubt another URL" in without else me.step
    home = FOLDER_AT[me.home]
    is_replaced = successor in state.folders[home].claims
    is_replaced_here = successor.made_in == home == place
    return (
        state.with_cluster(number, step=step)
        .check("record the URL", step == "gone" and not is_replaced)
        .check("record the revision", step != "running" and not is_replaced and me.saved > successor.seen)
        .check("doubt another URL", is_replaced_here and (me.step, step) == ("stopped", "running"))
        .check("give way at the same URL", is_replaced_here and me.home == me.url and step != "gone")
    )


def back_up(state: State, number: int) -> State:
    me = state.clusters[number]
    folder = state.folders[place := FOLDER_AT[me.url]]
    state = state.with_folder(place, folder._replace(backups=folder.backups | {(number, 1)}))
    if folder.current == number:
        state = state.with_cluster(number, saved=1)
        for other, cluster in enumerate(state.clusters):
            if cluster.is_inspected and FOLDER_AT[cluster.url] == place:
                state = state.with_cluster(other, is_outdated=True)
    return state.with_cluster(number, revision=1).check("write only with a key", not me.has_key)


def prune(state: State, place: int, without: Collection[str]) -> State:
    folder = state.folders[place]
    old = {backup for backup in folder.backups if backup[0] in folder.succession}
    inherited = {state.clusters[one.cluster].source for one in folder.succession.values()}
    lacking = {(cluster, folder.newest(cluster)) for cluster, _ in old} - inherited
    left = folder.backups - (old if "keep what is lacking" in without else old - lacking)
    return state.with_folder(place, folder._replace(backups=left)).check("keep what is lacking", not lacking <= left)


def cluster_moves(state: State, number: int, without: Collection[str]) -> Iterator[tuple[str, State]]:
    me = state.clusters[number]
    folder = state.folders[place := FOLDER_AT[me.url]]
    checked = read_folder(state, number, without)
    yield f"reads the {me.url}", checked
    if me.step == "running":
        yield "stops or crashes", state.with_cluster(number, step="stopped")
        if checked == state and not me.revision and (me.has_key or "write only with a key" in without):
            yield "backs up a write", back_up(state, number)
        if folder.current == number:
            yield "prunes", prune(state, place, without)
        return
    if me.pending == "restore":
        yield "is inspected without a URL", state.with_cluster(number, is_inspected=True)
    for url in () if state.has_changed_url or me.pending else state.urls:
        if url != me.url:
            yield f"gets the URL of the {url}", state.with_cluster(number, url=url)._replace(has_changed_url=True)


def new_clusters(state: State, url: str, without: Collection[str]) -> Iterator[tuple[str, State]]:
    def add(source: Backup, pending: str = "", *, has_key: bool = True) -> State:
        return state._replace(clusters=(*state.clusters, Cluster("stopped", url, source, pending, has_key)))

    folder = state.folders[place := FOLDER_AT[url]]
    newest = folder.current, folder.newest(folder.current)
    yield "an operator restores the first backup", add((0, 0), "restore")
    yield "an operator restores with another key", add((0, 0), "restore", has_key=False)
    yield "an operator recovers a member", add(newest, "recovery")
    has_unnamed = max(folder.backups)[0] not in (folder.current, *folder.succession)
    has_continued = any(folder.newest(cluster) > one.seen for cluster, one in folder.succession.items())
    obstacles = {"wait for an unnamed cluster": has_unnamed, "wait for a continued cluster": has_continued}
    if state.is_alive(place) or any(applies and part not in without for part, applies in obstacles.items()):
        return
    restored = claim(add(newest), len(state.clusters))
    for part, applies in obstacles.items():
        restored = restored.check(part, applies)
    yield "an isolated node restores", restored
    leaders = [number for number, one in enumerate(state.clusters) if one.step == "running" and one.has_key]
    if "heed a leader" in without and all(number in folder.succession for number in leaders):
        is_current = any(state.folders[FOLDER_AT[state.clusters[one].url]].current == one for one in leaders)
        yield "a node that reaches every leader restores", restored.check("heed a leader", is_current)


def moves(state: State, clusters: int, without: Collection[str]) -> Iterator[tuple[str, State]]:
    original, copy = state.folders[0], state.folders[-1]
    merged = Folder(original.claims | copy.claims, original.backups | copy.backups)
    yield "an operator copies the original's files", state.with_folder(1, merged)
    for number, cluster in enumerate(state.clusters):
        if cluster.step != "gone":
            yield from ((f"cluster {number} {what}", after) for what, after in cluster_moves(state, number, without))
    # A claim does not record its URL, so the alias matters only as a changed URL.
    for url in ("original", "copy")[: len(state.folders)]:
        for what, after in new_clusters(state, url, without):
            if len(after.clusters) <= clusters or after.broken:
                yield f"{what} at the {url}", after


def explore(clusters: int, without: Collection[str] = (), wanted: str = "") -> tuple[int, list[str]]:
    """Search for the violation ``wanted``, or for any, in histories with this many clusters and one last restore."""
    return search(
        State(),
        lambda state: () if state.broken else moves(state, clusters, without),
        lambda state: state.broken if wanted in state.broken else "",
    )


if __name__ == "__main__":
    states, found = explore(int(sys.argv[1]), sys.argv[2:])
    print(f"{states} states", *found, sep="\n")
    sys.exit(bool(found))
