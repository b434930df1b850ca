"""Uses leader election to keep one instance of a service active. If that instance dies, another takes over.

    python singleton.py          # run this in three terminals, then kill the process that serves

The elected process gets a ``Term`` object with a fencing token. Once another process is elected, the cluster rejects
every write that checks the old token, however late that write arrives.

The event ``term.lost`` tells the elected process to stop serving. It is set before another process can be elected.
"""

from __future__ import annotations

import os

import tauraft
from tauraft.commands import CheckHold, Put

BEAT_S = float(os.environ.get("BEAT_S", "1"))


def serve(cluster: tauraft.Cluster, term: tauraft.Term) -> None:
    """Run the service until ``term`` is lost. Progress is stored in the cluster, so that a successor can resume."""
    print(f"process {os.getpid()} serves, with token {term.token}", flush=True)
    while not term.lost.is_set():
        entry = cluster.kv.get("progress")
        step = 1 if entry is None else int(entry.value) + 1
        # The transaction is atomic, so a crash cannot leave a step half done. CheckHold makes it fail if this process
        # is no longer the elected one.
        cluster.transaction(
            CheckHold(term.token),
            Put("progress", b"%d" % step),
            Put(f"steps/{step:09}", b"%d %d" % (term.token, os.getpid())),
        )
        term.lost.wait(BEAT_S)


def main() -> None:
    with tauraft.Cluster("/raft/singleton") as cluster:
        election = cluster.election("service")
        while True:
            try:
                election.run(lambda term: serve(cluster, term), value=str(os.getpid()))
            except (tauraft.LeadershipLost, tauraft.NotHolder, tauraft.Unavailable) as over:
                print(f"process {os.getpid()} stands again: {over}", flush=True)


if __name__ == "__main__":
    main()
