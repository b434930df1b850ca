"""Runs the same workloads against three tauraft nodes and three etcd nodes, and prints the results as tables.

    uv pip install --group etcd          # etcd's client library; `etcd` itself must be on the PATH
    python -m benchmarks.versus_etcd small
    python -m benchmarks.versus_etcd large
    python -m benchmarks.versus_etcd http

``small`` measures throughput, startup, failover and memory with few keys. ``large`` measures memory, restarts and a new
member's catch-up with many keys. ``http`` measures puts over HTTP. All traffic stays on the loopback interface, and all
data is in a temporary directory.

The workloads are in the modules ``small``, ``large`` and ``over_http``. They use the interface in ``servers``, which
``of_tauraft`` and ``of_etcd`` implement. ``chart`` draws the table of ``small``.
"""
