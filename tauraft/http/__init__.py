"""Health and numbers of a node over HTTP, for load balancers, supervisors and Prometheus: ``/livez``, ``/readyz`` and ``/metrics``.

    with tauraft.Cluster("/raft/app") as cluster, tauraft.http.serve(cluster, "127.0.0.1:8080"):
        ...

`tauraft up --http` does the same. It needs the extra ``tauraft[http]``, which is imported only by ``serve``. This room uses the public API alone,
as anybody's program can: what the answers are made of is ``cluster.metrics()``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tauraft.http.server import Server, Source

__all__ = ["serve"]


def serve(cluster: Source, address: str = "127.0.0.1:8080") -> Server:
    """Serve ``cluster`` at ``address`` (HOST:PORT; port 0: any that is free) until the result is closed, in a thread of its own.

    It may be called before the cluster is started: `/readyz` then tells when it is ready. Anyone who reaches the address may read all: names of
    hosts, queues and jobs, and no values. Raises ``InvalidOption`` for an address that cannot be used, and ``ModuleNotFoundError`` without
    the extra.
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
