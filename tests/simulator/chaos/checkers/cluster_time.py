"""Checks that between any two committed entries, cluster time advances no more than real time did (SAFETY 15).

An entry's *lead* is its timestamp minus the real time at which it was proposed, scaled by the fastest clock rate. The
rule holds for all pairs of entries exactly if the lead never rises above its lowest earlier value.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import trio

from tauraft.core import Entry, EntryKind
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.server.state_machine import decode_batch
from tauraft.simulator.world import CLOCK_RATES

ROUNDING_NS = 1_000


class TimeJumped(AssertionError):
    """Cluster time went back, or ran ahead of real time."""


@dataclass(slots=True)
class Timeline:
    """The committed entries of one cluster, as far as they have been checked."""

    index: int = 0
    now_ns: int = 0
    lowest_lead_ns: float = math.inf

    def add(self, index: int, now_ns: int, proposed_s: float) -> None:
        lead_ns = now_ns - max(CLOCK_RATES) * proposed_s * 1e9
        if now_ns < self.now_ns:
            raise TimeJumped(f"entry {index} sets the cluster time back by {(self.now_ns - now_ns) / 1e9:.6f} s")
        if lead_ns > self.lowest_lead_ns + ROUNDING_NS:
            gained_s = (lead_ns - self.lowest_lead_ns) / 1e9
            raise TimeJumped(f"at entry {index}, the cluster time has gained {gained_s:.6f} s on real time")
        self.index, self.now_ns, self.lowest_lead_ns = index, now_ns, min(lead_ns, self.lowest_lead_ns)


@contextmanager
def checking_cluster_time() -> Iterator[None]:
    """Check each entry that any replica in this process commits during the block. The replica raises ``TimeJumped``."""
    # The timestamp and the real time of each proposal, by its entry's index, term and content.
    proposed: dict[tuple[int, int, bytes], tuple[int, float]] = {}
    timelines: defaultdict[tuple[str, bytes], Timeline] = defaultdict(Timeline)
    create, apply = Proposer.__init__, Applying.apply

    def create_and_watch(proposer: Any, *arguments: Any) -> None:
        create(proposer, *arguments)
        propose = proposer._raft.propose

        def note(data: bytes | Sequence[bytes], kind: EntryKind = EntryKind.BATCH) -> Any:
            first, term = propose(data, kind)
            # During a slow sync, a node is ahead of the rest of the simulation.
            real_s = max(trio.current_time(), proposer._clock.busy_until_s)
            for index, one in enumerate([data] if isinstance(data, bytes) else data, first):
                if kind is EntryKind.BATCH:
                    proposed[index, term, one] = decode_batch(one).now_ns, real_s
            return first, term

        proposer._raft.propose = note

    def check_and_apply(applying: Any, entries: Sequence[Entry]) -> None:
        roster = applying._on_entry.__self__.roster
        timeline = timelines[roster.namespace, roster.cluster_id]
        for entry in entries:
            if entry.index > timeline.index and entry.kind is EntryKind.BATCH:
                timeline.add(entry.index, *proposed[entry.index, entry.term, entry.data])
        apply(applying, entries)

    with patch.object(Proposer, "__init__", create_and_watch), patch.object(Applying, "apply", check_and_apply):
        yield
