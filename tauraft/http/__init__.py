"""Serves a cluster over HTTP: the JSON API at ``/v1``, the console, and ``/livez``, ``/readyz`` and ``/metrics``.

    cluster = tauraft.Cluster("/raft/app")
    with tauraft.http.serve(cluster, "127.0.0.1:8080"), cluster:
        ...

`tauraft up --http` does the same. Serving needs the extra ``http``, whose packages are imported only by
``serve``. A plugin adds to the JSON API with ``expose`` or ``route``, in its hook ``tauraft_http_routes``.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tauraft.http.issuing import create_token
from tauraft.http.json_forms import Int32
from tauraft.http.routes import Call, Event, Route, expose, route
from tauraft.util.extras import how_to_install

if TYPE_CHECKING:
    from tauraft.http.server import Server, Source

__all__ = ["Call", "Event", "Int32", "Route", "create_token", "expose", "route", "serve"]


def serve(
    cluster: Source,
    address: str = "127.0.0.1:8080",
    *,
    others: Sequence[Source] = (),
    cert_file: str | os.PathLike[str] | None = None,
    key_file: str | os.PathLike[str] | None = None,
    behind_proxy: bool = False,
    max_connections: int | None = None,
) -> Server:
    """Start an HTTP server for ``cluster`` in a background thread. It runs until the returned server is closed.

    ``address`` has the form HOST:PORT, where port 0 selects any free port. Call this before you start the cluster, so
    that `/livez` answers while the start waits for a quorum. Anyone who can reach the address can read the metrics,
    which include the names of hosts, queues and jobs, but no stored values.

    The JSON API always needs a token (`tauraft key token`), and the console a sign-in (`tauraft console`). On an address
    other than loopback, both are disabled unless you pass ``cert_file`` or ``behind_proxy``.

    - ``others``: More namespaces for the JSON API, which a request selects with ``?namespace=``.
    - ``cert_file``, ``key_file``: Serve HTTPS with this certificate and its private key, both in PEM format.
    - ``behind_proxy``: Declare that a proxy provides TLS, and that the path from it to this server is private.
    - ``max_connections``: The limit on open connections, 256 by default. Long polls and watches may use three quarters
      of them.

    Raises ``InvalidOption`` if an argument cannot be used, and ``ModuleNotFoundError`` if the extra ``http``
    is not installed.
    """
    try:
        from tauraft.http.server import Server
    except ModuleNotFoundError as missing:
        if missing.name not in ("starlette", "uvicorn"):
            raise
        raise ModuleNotFoundError(
            f"HTTP needs {missing.name}, which is not installed: {how_to_install('http')}",
            name=missing.name,
        ) from None
    return Server(
        cluster,
        address,
        others=others,
        cert_file=cert_file,
        key_file=key_file,
        behind_proxy=behind_proxy,
        max_connections=max_connections,
    )
