"""Turns the facts that members report into the findings of `tauraft doctor`: what is wrong, and what to do.

These are pure functions. ``administration.examination`` and ``node.facts`` collect the facts, and ``quorum``
judges the quorum. Operators may follow the advice literally, so any advice to restart a member also says how to keep
the quorum.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, TypeAlias

from tauraft.facade.doctor.quorum import END_SHORTAGE, FREE_SPACE, check_port, check_quorum
from tauraft.facade.doctor.quota import quota_findings
from tauraft.limits import KEPT_DESCRIPTORS, MAX_UNAUTHENTICATED, SAFE_NETWORK_CLIENTS
from tauraft.types import Examination, Finding, MemberHealth
from tauraft.util.host_faults import LACKS_RESOURCES

Facts: TypeAlias = Mapping[str, Any]

MAX_CLOCK_S: Final = 1.0
SLOW_SYNC_MS: Final = 20.0
LITTLE_SPACE_BYTES: Final = 1 << 30
FEW_DESCRIPTORS: Final = 1_024
ONE_AT_A_TIME: Final = "one member at a time, each when `tauraft can-stop` agrees"
INCIDENT: Final = "a process reported an incident"
# Members measure these figures at different moments.
_CHANGING_FIGURES: Final = (
    r"\d+ %| \(last seen \d+ min ago\)|for another \d+ s|[\d,]+ of [\d,]+ rows \(\d+%\)|[\d,]+ calls and timers"
)


def examination(told: Sequence[Facts]) -> Examination:
    """Evaluate the facts about all members, including those that did not answer. Urgent findings come first."""
    of_the_quota = quota_findings(told)
    reported = {*of_the_quota, *(f"disk-full {one['peer_id']}" for one in told if _has_full_disk(one))}
    if all(one.get("leader") is None for one in told):
        reported.add("no-leader")
    findings = [
        *check_quorum(told),
        *_of_connections(told),
        *_of_nodes(told),
        *_of_clients(told),
        *_of_incidents(told),
        *_of_pods(told),
        *of_the_quota.values(),
        *_of_plugins(told),
        *_of_interpreters(told),
        *_of_warnings(told, reported),
    ]
    return Examination(tuple(_health(one) for one in told), tuple(sorted(findings, key=lambda one: not one.is_urgent)))


def _has_full_disk(facts: Facts) -> bool:
    return bool(facts.get("health", {}).get("state") == "disk-full")


def _health(facts: Facts) -> MemberHealth:
    return MemberHealth(
        peer_id=facts["peer_id"],
        name=facts["name"],
        role="voter" if facts["is_voter"] else "learner",
        error=facts.get("error", ""),
        release=facts.get("release", ""),
        python=facts.get("python", ""),
        sync_ms=facts.get("sync_ms"),
        free_bytes=facts.get("free_bytes"),
        clock_off_s=_clock_off_s(facts),
        backup_age_s=facts.get("backup_age_s"),
    )


def _clock_off_s(facts: Facts) -> float | None:
    """Estimate how many seconds a member's clock is ahead of the asking member's (negative if it is behind).

    The member read its clock at some point between the request and the answer. If the reading lies within that
    interval, return 0. Otherwise return its distance from the interval, so that network delay never inflates the
    estimate.
    """
    if "wall_ns" not in facts:
        return None
    earliest, latest = facts["asked_ns"], facts["answered_ns"]
    return float((facts["wall_ns"] - min(max(facts["wall_ns"], earliest), latest)) / 1e9)


def _of_connections(told: Sequence[Facts]) -> Iterator[Finding]:
    answering = [one for one in told if "error" not in one]
    for one in answering:
        out_of_reach = set(() if "pid_in_shortage" in one else one.get("out_of_reach", ()))
        for other in answering:
            if other is one:
                continue
            if other["peer_id"] not in one["connected"]:
                advice = check_port(other)
                if one["peer_id"] not in other["connected"]:
                    if one["peer_id"] > other["peer_id"]:
                        continue  # one finding covers both directions
                    advice = check_port(one, other)
                yield Finding(True, f"{one['name']} and {other['name']} are not connected", advice)
            elif other["addresses"] and set(other["addresses"]) <= out_of_reach:
                yield Finding(
                    False,
                    f"{one['name']} cannot connect to {other['name']}, although the reverse direction works",
                    f"{check_port(other)}; if {one['name']} must use another address for it, add that to `peers`",
                )


def _of_nodes(told: Sequence[Facts]) -> Iterator[Finding]:
    nodes = [one for one in told if "release" in one]
    releases = defaultdict[str, list[str]](list)
    # The examining node's own clock may be the wrong one, so do not compare with it. Compare with the member whose
    # clock is closest to all other clocks.
    offsets = sorted((_clock_off_s(one) or 0 for one in nodes), key=abs)
    usual_s = min(offsets, key=lambda offset: sum(abs(offset - other) for other in offsets), default=0)
    for one in nodes:
        releases[one["release"]].append(one["name"])
        name, off_s = one["name"], (_clock_off_s(one) or 0) - usual_s
        if abs(off_s) > MAX_CLOCK_S:
            way = "ahead of" if off_s > 0 else "behind"
            yield Finding(
                False,
                f"the clock of {name} is {abs(off_s):.1f} s {way} the others",
                "synchronize all hosts' clocks with NTP, because cron jobs run by the voters' clocks",
            )
        if one.get("sync_ms", 0) > SLOW_SYNC_MS:
            yield Finding(
                False,
                f"the disk of {name} needs {one['sync_ms']:.0f} ms to make a write durable",
                "every write waits for the disks of a majority of voters: use a faster disk, or a dedicated one",
            )
        if one.get("free_bytes", LITTLE_SPACE_BYTES) < LITTLE_SPACE_BYTES and not _has_full_disk(one):
            yield Finding(
                True,
                f"the disk of {name} has {one['free_bytes'] >> 20} MiB left",
                f"a member with a full disk cannot write: {FREE_SPACE}",
                "free-space",
                one["peer_id"],
            )
        if "pid_in_shortage" in one:
            yield Finding(True, f"process {one['pid_in_shortage']} of {name} {LACKS_RESOURCES}", END_SHORTAGE)
        elif "disk_problem" in one and not _has_full_disk(one):
            yield Finding(
                True,
                f"the disk of {name} {one['disk_problem']}",
                "leave the member running, and check that its disk is writable, has space and is not overloaded",
            )
        if one["descriptors"] < FEW_DESCRIPTORS:
            yield Finding(
                False,
                f"{name} may open only {one['descriptors']} files and connections",
                f"raise `ulimit -n` to {FEW_DESCRIPTORS} or more, and restart {ONE_AT_A_TIME}",
            )
        if one.get("stop_reserved_s"):
            yield Finding(
                False,
                f"{name} is about to be stopped: it was reserved with `tauraft can-stop --reserve`",
                "can-stop checks for other members count it as stopped until it has restarted, or for at most "
                f"{one['stop_reserved_s']:.0f} s",
            )
        if one["is_open"]:
            yield Finding(
                True,
                f"{name} has no key, so anyone who can reach it may write and join the cluster",
                "give all nodes and clients the same key_file. Nodes with and without a key cannot connect, so "
                "plan a short outage and restart them all together",
            )
    if len(releases) > 1:
        oldest_first = sorted(releases, key=lambda release: [int(part) for part in re.findall(r"\d+", release)[:3]])
        which = "; ".join(f"{release} on {', '.join(releases[release])}" for release in oldest_first)
        yield Finding(
            False,
            f"the members run different releases: {which}",
            f"finish the upgrade or the rollback, {ONE_AT_A_TIME}",
        )


def _of_clients(told: Sequence[Facts]) -> Iterator[Finding]:
    """Report whether the cluster has more network clients than a failover, or the next leader, can cope with."""
    clients = max((one["peers"] - len(one["connected"]) for one in told if "peers" in one), default=0)
    if clients > SAFE_NETWORK_CLIENTS:
        yield Finding(
            False,
            f"{clients:,} clients connect over the network, and above {SAFE_NETWORK_CLIENTS:,} a failover may end "
            "healthy sessions",
            "raise the clients' session_ttl, or run a node on each host and let that host's programs share it",
        )
    needed = clients + KEPT_DESCRIPTORS + MAX_UNAUTHENTICATED
    for one in told:
        if FEW_DESCRIPTORS <= one.get("descriptors", 0) < needed:
            yield Finding(
                False,
                f"{one['name']} may open only {one['descriptors']} files and connections, but the leader has to serve "
                f"{clients:,} clients",
                f"raise `ulimit -n` to {2 * needed} or more, and restart {ONE_AT_A_TIME}",
            )


def _of_incidents(told: Sequence[Facts]) -> Iterator[Finding]:
    """Pass on the losses and stalls that processes have reported, the newest first."""
    for one in sorted((one for facts in told for one in facts.get("incidents", ())), key=lambda one: one["age_s"]):
        yield Finding(False, f"{INCIDENT} ({one['process']}, {one['age_s']:,.0f} s ago): {one['text']}", one["remedy"])


def _of_pods(told: Sequence[Facts]) -> Iterator[Finding]:
    """Report what a rollout would do to members whose data directories are deleted together with their pods."""
    answering = [one for one in told if "release" in one]
    advice = "put the data directories on persistent volumes, or set disposable=True"
    if staying := [one["name"] for one in answering if one.get("ends_with_pod") and not one["leaves"]]:
        yield Finding(
            True,
            f"replacing the pod of {', '.join(staying)} leaves a dead member behind, so a rollout can end the quorum",
            advice,
        )
    voters = [one for one in answering if one["is_voter"]]
    if voters and all(one.get("ends_with_pod") and not one["backs_up"] for one in voters):
        yield Finding(True, "all data is lost if the voters' pods are replaced at the same time", advice)


def _of_plugins(told: Sequence[Facts]) -> Iterator[Finding]:
    """Report slow handlers, and Python versions that may explain why a plugin's results differ."""
    pythons = defaultdict[str, list[str]](list)
    for one in told:
        if "python" in one:
            pythons[one["python"]].append(one["name"])
        for slow in one.get("slow_handlers", ()):
            yield Finding(
                False,
                f"the handler {slow['plugin']}/{slow['handler']} blocked {one['name']} for up to "
                f"{slow['longest_s']:.2f} s (slow calls: {slow['calls']})",
                "other callers wait for each call, and the leader stops one after 25 s: split the handler's work "
                "into smaller commands",
            )
    diverged = sorted({name for one in told for name in one.get("diverged", ())})
    if diverged and len(pythons) > 1:
        which = "; ".join(f"{python} on {', '.join(names)}" for python, names in sorted(pythons.items()))
        yield Finding(
            False,
            f"the members got different results from {', '.join(diverged)}, and they run different Python versions: {which}",
            "the same code can give different results (`sum()` of floats changed in Python 3.12): run one Python version "
            f"on all members, restarting {ONE_AT_A_TIME}, and then run `tauraft resume-plugin NAME`",
        )


def _of_interpreters(told: Sequence[Facts]) -> Iterator[Finding]:
    """Report differences between the members' interpreters that can make healthy members diverge (SAFETY 53)."""
    limits = {one["name"]: one["recursion_limit"] for one in told if "recursion_limit" in one}
    if len(set(limits.values())) > 1:
        which = ", ".join(f"{limit} on {name}" for name, limit in sorted(limits.items()))
        yield Finding(
            False,
            f"the members have different recursion limits, so a deeply recursive handler may fail on only some: {which}",
            "if a plugin of your own recurses deeply, pass the same value to `sys.setrecursionlimit` on all members",
        )


def _of_warnings(told: Sequence[Facts], reported: Collection[str]) -> Iterator[Finding]:
    """Turn the warnings in each member's status into findings. The text of a warning already includes advice.

    Warnings that differ only in their figures are merged. A warning is left out if its topic is in ``reported``,
    because another finding already covers that topic (see ``administration.report.topics``).
    """
    said: dict[str, tuple[str, list[str]]] = {}
    topics = {text: topic for one in told for text, topic in one.get("topics", {}).items()}
    for one in told:
        for text in dict.fromkeys(one.get("warnings", ())):
            topic = topics.get(text, "")
            if topic not in reported and topic.partition(" ")[0] not in reported:
                said.setdefault(re.sub(_CHANGING_FIGURES, "", text), (text, []))[1].append(one["name"])
    answering = sum("error" not in one for one in told)
    for text, names in said.values():
        # The data is not protected as configured, no clients are served, or a second cluster grants the same locks.
        # No release gives the warning about a split brain a topic.
        is_urgent = topics.get(text) in ("backup", "gate") or text.startswith("SplitBrain:")
        yield Finding(is_urgent, text if len(names) == answering else f"{', '.join(names)}: {text}", "")
