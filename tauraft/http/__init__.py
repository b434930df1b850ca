"""Serves a node's health checks and metrics over HTTP: ``/livez``, ``/readyz`` and ``/metrics``.

The endpoints are meant for load balancers, process supervisors and Prometheus::

    with tauraft.Cluster("/raft/app") as cluster, tauraft.http.serve(cluster, "127.0.0.1:8080"):
        ...

`tauraft up --http` does the same. Serving needs the extra ``tauraft[http]``, whose packages are imported only by
``serve``. This package uses only the public API, and builds its responses from ``cluster.metrics()``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tauraft.http.server import Server, Source

__all__ = ["serve"]


def serve(cluster: Source, address: str = "127.0.0.1:8080") -> Server:
    """Start an HTTP server for ``cluster`` in a background thread. It runs until the returned server is closed.

    ``address`` has the form HOST:PORT, where port 0 selects any free port. You may call this before the cluster is
    started, and `/readyz` then reports when it is ready. Anyone who can reach the address can read the metrics, which
    include the names of hosts, queues and jobs, but no stored values.

    Raises ``InvalidOption`` if the address cannot be used, and ``ModuleNotFoundError`` if the extra ``tauraft[http]``
    is not installed.
    """
    try:
        from tauraft.http.server import Server
    except ModuleNotFoundError as missing:
        if missing.name not in ("starlette", "uvicorn"):
            raise
        raise ModuleNotFoundError(
            f"HTTP needs {missing.name}, which is not installed: pip install 'tauraft[http]'", name=missing.name
        ) from None
    return Server(cluster, address)
