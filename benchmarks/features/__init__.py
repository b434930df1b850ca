"""Compares the CPU time of single features with that of a peer that does the same job, and prints a table.

    uv pip install --group redis --group etcd      # `redis-server`, `etcd` and `etcdctl` must be on the PATH
    python -m benchmarks.features [--only GROUP ...] [--runs 3] [--scale 1]

Each group has two sides, tauraft and the peer, which take turns. A side is a new process with one server that syncs
each write: an embedded member, or a Redis or etcd server on the loopback interface. DuckDB runs in the process itself.

A figure is the CPU time of the side's process and its children, from the first call until they are idle again. It
therefore includes deferred work, such as the history and snapshots. The table has medians, and tauraft is cheaper where
a ratio is below 1. `--scale` multiplies the sizes. The benchmark needs Linux, and TMPDIR selects the disk.
"""
