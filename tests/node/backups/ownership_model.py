"""Extends the model of the backup folder with what operators do (SAFETY 84, 85, 86).

They restore and recover by hand, copy the folder, copy it again, and change URLs. ``folder_model`` shows that turns exclude
each other, so a whole turn is one step here, and a running cluster is never taken for silent. Each cluster is one
disposable member. Fields marked "truth" are known only to the checks, and not to the rules.

A history has at most one change of a URL, and one *mishap*: a missing record, a slow upload or a removed backup. The model
leaves out three cases in which the product cannot tell a copy from the original:

- A cluster's last backup is removed, and that backup comes back or the cluster's URL changes.
- A member without a record finds a drill that still signs, or starts without any evidence of a copy. It gives way.
- Backups are copied into a running drill's folder without their cluster's sign.

    python -m tests.node.backups.ownership_model CLUSTERS STEPS [PART_TO_LEAVE_OUT ...]
"""

from __future__ import annotations

import math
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
    "prune what is inherited": "a successor has kept a backup whose writes it has",
    "doubt without a record": "a claim in a copy has cost a member without a record its data",
    "outlast a silent successor": "a finished drill has stopped a running cluster",
    "stop for a signing successor": "a member without a record serves beside its running successor",
    "doubt a missing backup": "a cluster whose last backup was removed has resumed after it was replaced",
    "doubt a continued cluster": "a member without a record has given way although the folder has its later writes",
    "give way without evidence": "a member without a record waits in its own folder",
    "remember the doubt": "a restart has cost a member the data that it had kept from a drill",
    "stay with a leader": "a member has left its leader for a drill",
    "excuse a late upload": "a late upload holds up new nodes although the claimant has seen it",
    "excuse the own upload": "a late upload holds up new nodes although its writer has seen the claim",
    "excuse no copied backup": "a drill has taken a copied backup for a late upload",
    "cut off at a backup": "a revision in the sign has hidden later writes from a node that restores",
    "pass on the predecessors": "a recovered cluster has lost its claim together with its first member",
}
PARTS_FOR_MISHAPS: Final = (
    "doubt without a record", "outlast a silent successor", "stop for a signing successor", "doubt a missing backup",
    "doubt a continued cluster", "give way without evidence", "remember the doubt",
    "stay with a leader", "excuse a late upload", "excuse the own upload", "cut off at a backup", "pass on the predecessors",
)  # fmt: skip
PARTS_OF_0_6_0: Final = ("doubt another URL", "give way at the same URL", "wait for an unnamed cluster")


class Claim(NamedTuple):
    cluster: int
    predecessor: int = -1
    seen: int = 0  # the predecessor's highest revision in the folder
    made_in: int = 0  # truth
    had: int = 0  # truth: the revision of the predecessor's newest backup there


class Folder(NamedTuple):
    claims: frozenset[Claim] = frozenset()
    backups: frozenset[Backup] = frozenset()
    signed: frozenset[int] = frozenset()  # the clusters whose sign has shown a write before its backup arrived
    excused: frozenset[int] = frozenset()  # the clusters with a further cutoff, for a late upload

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

    @property
    def continued(self) -> set[int]:
        """The predecessors that have a backup above their cutoffs."""
        return {cluster for cluster, one in self.succession.items() if self.newest(cluster) > one.seen} - self.excused

    def newest(self, cluster: int) -> int:
        return max((revision for owner, revision in self.backups if owner == cluster), default=0)


class Cluster(NamedTuple):
    step: str  # "stopped", "running" or "gone"
    url: str
    source: Backup = (-1, 0)
    pending: str = ""  # "restore" or "recovery", until the cluster has claimed; "forgotten" is truth
    has_key: bool = True
    revision: int = 0
    home: str = ""  # the URL at which it was last current
    saved: int = 0  # the revision of its newest backup there
    has_seen_life: bool = False
    is_inspected: bool = False
    is_outdated: bool = False  # the folder's cluster has written a backup since the inspection
    has_record: bool = True  # without one, ``home`` is truth, and ``saved`` comes from a snapshot
    suspects_copy: bool = False
    may_excuse: bool = False  # this process has claimed after its predecessor's write, and has seen no other sign
    has_uploaded: bool = False  # this process has begun the slow upload


class State(NamedTuple):
    clusters: tuple[Cluster, ...] = (Cluster("running", "original", home="original"),)
    folders: tuple[Folder, ...] = (Folder(frozenset({Claim(0)}), frozenset({(0, 0)})),)
    has_changed_url: bool = False
    mishap: str = ""
    upload: tuple[int, int] | None = None  # truth: the cluster and the folder of the slow upload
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


def claim(state: State, number: int, without: Collection[str]) -> State:
    url = state.clusters[number].url
    folder = state.folders[place := FOLDER_AT[url]]
    had = folder.newest(old := folder.current)
    made = Claim(number, old, 1 if "cut off at a backup" in without and old in folder.signed else had, place, had)
    state = state.with_folder(
        place, folder._replace(claims=folder.claims | {made}, backups=folder.backups | {(number, 0)})
    )
    state = state.with_cluster(number, has_record=True, may_excuse=state.clusters[old].revision > had)
    return state.with_cluster(number, step="running", pending="", home=url, is_inspected=False, is_outdated=False)


def excuse(state: State, place: int, cluster: int, part: str, without: Collection[str]) -> State:
    """Write a cutoff for what seems to be a late upload of ``cluster``."""
    folder, is_late = state.folders[place], state.upload == (cluster, place)
    if part not in without:
        state = state.with_folder(place, folder._replace(excused=folder.excused | {cluster}))
        state = state.check("excuse no copied backup", not is_late)
    return state.check(part, is_late and cluster in state.folders[place].continued)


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
    state = claim(state, number, without).check("wait for the end", is_alive)
    state = state.check("remember a live cluster", me.has_seen_life)
    return state.check("no backup since the inspection", me.is_outdated)


def read_folder(state: State, number: int, without: Collection[str]) -> State:
    """Return the state after a member has checked the folder, at its start or while it runs."""
    me = state.clusters[number]
    folder = state.folders[place := FOLDER_AT[me.url]]
    if me.pending == "restore":
        return start_restored(state, number, without)
    if me.pending and number > folder.current and me.source[0] in (folder.current, *folder.succession):
        return (
            state.check("pass on the predecessors", True)
            if me.pending == "forgotten"
            else claim(state, number, without)
        )
    if folder.current == number:
        if me.may_excuse and (old := max(folder.claims).predecessor) in folder.continued:
            state = excuse(state, place, old, "excuse a late upload", without)
        return state.with_cluster(number, step="running", home=me.url, saved=folder.newest(number), has_record=True)
    if (successor := folder.succession.get(number)) is None:
        return state.with_cluster(number, step="running", pending="")
    step, is_alive = step_after_a_claim(state, number, without), state.is_alive(place)
    if step == "gone" and me.has_uploaded:
        state = excuse(state, place, number, "excuse the own upload", without)
    if not me.has_record and step == "running":
        state = state.with_cluster(number, suspects_copy=True)
    home = FOLDER_AT[me.home]
    is_drill, is_replaced_here = not is_replaced(state, number), successor.made_in == home == place
    is_outdated, has_resumed = me.saved > successor.seen, (me.step, step) == ("stopped", "running")
    is_unsure = not me.has_record and me.step == "stopped"
    has_evidence = me.suspects_copy or folder.newest(number) > successor.had
    is_certain = is_replaced_here and me.has_record and me.home == me.url and state.mishap != "removed backup"
    return (
        (state.with_cluster(number, step=step) if step == "running" else stop(state, number, step))
        .check("record the URL", me.has_record and is_drill and step == "gone")
        .check("doubt without a record", is_unsure and is_outdated and step == "gone")
        .check("doubt a continued cluster", is_unsure and folder.newest(number) > successor.had and step == "gone")
        .check("give way without evidence", is_unsure and is_replaced_here and not has_evidence and step != "gone")
        .check("remember the doubt", is_unsure and is_drill and me.suspects_copy and step == "gone")
        .check("record the revision", me.has_record and is_drill and is_outdated and step != "running")
        .check("doubt a missing backup" if is_outdated else "doubt another URL", is_replaced_here and has_resumed)
        .check("give way at the same URL", is_certain and step != "gone")
        .check("outlast a silent successor", is_drill and not is_alive and (me.step, step) == ("running", "gone"))
        .check(
            "stop for a signing successor", is_replaced_here and is_alive and not me.has_record and step == "running"
        )
    )


def step_after_a_claim(state: State, number: int, without: Collection[str]) -> str:
    """Apply the rules for a member that finds a successor. One that is in doubt keeps its step."""
    me = state.clusters[number]
    folder = state.folders[place := FOLDER_AT[me.url]]
    if not me.has_record:
        heeds_sign = state.is_alive(place) and "stop for a signing successor" not in without
        if me.step == "running":
            return "gone" if heeds_sign or "outlast a silent successor" in without else "running"
        is_ahead = me.saved > folder.newest(number) and me.saved > folder.succession[number].seen
        evidence = {"doubt without a record": is_ahead, "doubt a continued cluster": number in folder.continued}
        evidence["remember the doubt"] = me.suspects_copy
        has_evidence = any(applies and part not in without for part, applies in evidence.items())
        return "stopped" if has_evidence or "give way without evidence" in without else "gone"
    is_unseen = me.saved > folder.succession[number].seen and number not in folder.excused
    if is_unseen and "record the revision" not in without:
        is_missing = me.home == me.url and number not in folder.continued
        return me.step if is_missing and "doubt a missing backup" not in without else "running"
    if me.home == me.url or "record the URL" in without:
        return me.step if "give way at the same URL" in without else "gone"
    return "running" if "doubt another URL" in without else me.step


def is_replaced(state: State, number: int) -> bool:
    """Return the truth about whether the successor that a member sees is also in its own folder."""
    me = state.clusters[number]
    return state.folders[FOLDER_AT[me.url]].succession[number] in state.folders[FOLDER_AT[me.home]].claims


def stop(state: State, number: int, step: str = "stopped") -> State:
    return state.with_cluster(number, step=step, may_excuse=False, has_uploaded=False)


def mishaps(state: State, number: int, without: Collection[str]) -> Iterator[tuple[str, State]]:
    me = state.clusters[number]
    folder = state.folders[place := FOLDER_AT[me.url]]
    if me.pending == "recovery" and "pass on the predecessors" in without:
        yield "has its member replaced during an outage", state.with_cluster(number, pending="forgotten")
    if folder.current != number or me.home != me.url:
        return
    for url in [me.url] if state.has_changed_url else state.urls:
        saved = me.saved if me.step == "stopped" else 0
        after = state.with_cluster(number, url=url, has_record=False, saved=saved, may_excuse=False)
        after = after._replace(mishap="no record", has_changed_url=state.has_changed_url or url != me.url)
        yield f"is upgraded or replaced during an outage, with the URL of the {url}", after
    if me.step == "running" and not me.revision:
        after = state.with_folder(place, folder._replace(signed=frozenset({number})))
        after = after.with_cluster(number, revision=1, has_uploaded=True)
        yield "signs and begins an upload", after._replace(mishap="slow upload", upload=(number, place))
    if me.step == "stopped" and me.saved and not place and not state.has_changed_url:
        after = state.with_folder(place, folder._replace(backups=folder.backups - {(number, 1)}))
        yield "has its last backup removed", after._replace(mishap="removed backup", has_changed_url=True)


def store_backup(state: State, number: int, place: int) -> State:
    folder = state.folders[place]
    state = state.with_folder(place, folder._replace(backups=folder.backups | {(number, 1)}))
    for other, cluster in enumerate(state.clusters):
        if folder.current == number and cluster.is_inspected and FOLDER_AT[cluster.url] == place:
            state = state.with_cluster(other, is_outdated=True)
    return state


def back_up(state: State, number: int) -> State:
    me = state.clusters[number]
    state = store_backup(state, number, place := FOLDER_AT[me.url])
    saved = 1 if state.folders[place].current == number else me.saved
    return state.with_cluster(number, revision=1, saved=saved).check("write only with a key", not me.has_key)


def prune(state: State, place: int, without: Collection[str]) -> State:
    folder = state.folders[place]
    old = {backup for backup in folder.backups if backup[0] in folder.succession}
    inherited = {state.clusters[one.cluster].source for one in folder.succession.values()}
    last = {(cluster, folder.newest(cluster)) for cluster, _ in old}
    lacking = last - inherited
    kept = set() if "keep what is lacking" in without else last if "prune what is inherited" in without else lacking
    state = state.with_folder(place, folder._replace(backups=folder.backups - (old - kept)))
    return state.check("keep what is lacking", not lacking <= kept).check("prune what is inherited", kept > lacking)


def cluster_moves(state: State, number: int, without: Collection[str]) -> Iterator[tuple[str, State]]:
    me = state.clusters[number]
    folder = state.folders[place := FOLDER_AT[me.url]]
    checked = read_folder(state, number, without)
    yield f"reads the {me.url}", checked
    if not state.mishap:
        yield from mishaps(state, number, without)
    has_successor = number in folder.succession
    if has_successor and me.step == "running" and not me.has_record and "stay with a leader" in without:
        after = read_folder(stop(state, number), number, without)
        has_left = after.clusters[number].step == "gone" and not is_replaced(state, number)
        yield "has a further member that restarts", state.check("stay with a leader", has_left)
    if me.step == "running":
        yield "stops or crashes", stop(state, number)
        if (
            checked == state
            and not (me.revision or has_successor)
            and (me.has_key or "write only with a key" in without)
        ):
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
    has_continued = bool(folder.continued)
    obstacles = {"wait for an unnamed cluster": has_unnamed, "wait for a continued cluster": has_continued}
    if state.is_alive(place) or any(applies and part not in without for part, applies in obstacles.items()):
        return
    restored = claim(add(newest), len(state.clusters), without)
    for cluster, one in folder.succession.items():
        is_copied = folder.newest(cluster) > one.had and state.upload != (cluster, one.made_in)
        restored = restored.check("cut off at a backup", is_copied and one.seen > one.had)
    for part, applies in obstacles.items():
        restored = restored.check(part, applies)
    yield "an isolated node restores", restored
    leaders = [number for number, one in enumerate(state.clusters) if one.step == "running" and one.has_key]
    if "heed a leader" in without and all(number in folder.succession for number in leaders):
        is_current = any(state.folders[FOLDER_AT[state.clusters[one].url]].current == one for one in leaders)
        yield "a node that reaches every leader restores", restored.check("heed a leader", is_current)


def moves(state: State, clusters: int, without: Collection[str]) -> Iterator[tuple[str, State]]:
    copied = state.with_folder(1, Folder(*map(frozenset.union, state.folders[0], state.folders[-1])))
    for number, cluster in enumerate(state.clusters):
        if cluster.may_excuse and cluster.url == "copy" and "excuse no copied backup" not in without:
            copied = copied.with_cluster(number, may_excuse=False)  # it sees the original's sign
    yield "an operator copies the original's files", copied
    if state.upload and state.mishap == "slow upload":
        yield "the upload arrives", store_backup(state, *state.upload)._replace(mishap="finished upload")
    for number, cluster in enumerate(state.clusters):
        if cluster.step != "gone":
            yield from ((f"cluster {number} {what}", after) for what, after in cluster_moves(state, number, without))
    # A claim does not record its URL, so the alias matters only as a changed URL.
    for url in ("original", "copy")[: len(state.folders)]:
        for what, after in new_clusters(state, url, without):
            if len(after.clusters) <= clusters or after.broken:
                yield f"{what} at the {url}", after


def explore(
    clusters: int, without: Collection[str] = (), wanted: str = "", *, steps: float = math.inf, has_mishap: bool = True
) -> tuple[int, list[str]]:
    """Search for the violation ``wanted``, or for any, in histories with this many clusters and one last restore.

    ``steps`` limits the length of the histories.
    """
    return search(
        State(mishap="" if has_mishap else "none"),
        lambda state: () if state.broken else moves(state, clusters, without),
        lambda state: state.broken if wanted in state.broken else "",
        steps,
    )


if __name__ == "__main__":
    states, found = explore(int(sys.argv[1]), sys.argv[3:], steps=float(sys.argv[2]))
    print(f"{states} states", *found, sep="\n")
    sys.exit(bool(found))
