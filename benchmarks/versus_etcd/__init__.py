"""Runs the same workloads against three tauraft nodes and three etcd nodes, and prints the tables of docs/speed.md.

    uv pip install --group etcd          # etcd's client library; `etcd` itself must be on the PATH
    python -m benchmarks.versus_etcd small
    python -m benchmarks.versus_etcd large
    python -m benchmarks.versus_etcd http

``servers`` has what the workloads need of a system, and ``of_tauraft`` and ``of_etcd`` provide it. ``small``, ``large``
and ``over_http`` are the workloads. All traffic stays on the loopback interface, and all data is in a temporary directory.
"""
