"""The ``--http`` options that long-running commands share, and the server that they start."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from tauraft.facade._blocking.cluster import Client, Cluster
    from tauraft.http.server import Server

_HTTP_OPTIONS = {
    "http_cert": "cert_file",
    "http_key": "key_file",
    "http_behind_proxy": "behind_proxy",
    "http_connections": "max_connections",
}


def http_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--http`` and the related options of `tauraft up` to a command. Pass their values to ``long_running``."""
    options = (
        click.option(
            "--http",
            metavar="HOST:PORT",
            help="Serve the JSON API, the console, /livez, /readyz and /metrics there. Needs the http extra.",
        ),
        click.option("--http-cert", metavar="FILE", help="Serve HTTPS with this certificate, in PEM format."),
        click.option(
            "--http-key", metavar="FILE", help="The private key of --http-cert, unless that file contains it."
        ),
        click.option(
            "--http-behind-proxy",
            is_flag=True,
            help="Serve the JSON API and the console beyond loopback without TLS, which a proxy provides.",
        ),
        click.option("--http-connections", type=int, metavar="N", help="The limit on open HTTP connections. [256]"),
    )
    for option in reversed(options):
        command = option(command)
    return command


def pop_http_options(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the values of ``http_options`` from ``options``, and return them as arguments for ``served``."""
    address = options.pop("http", None)
    found = {name: options.pop(flag) for flag, name in _HTTP_OPTIONS.items() if flag in options}
    if address is None and any(found.values()):
        raise click.UsageError("options that begin with --http- also need --http HOST:PORT")
    return {"address": address, **found}


def served(cluster: Cluster | Client, address: str | None, **options: Any) -> AbstractContextManager[Server | None]:
    if address is None:
        return nullcontext()
    import tauraft.http

    try:
        return tauraft.http.serve(cluster, address, **options)
    except ModuleNotFoundError as missing:
        raise click.UsageError(str(missing)) from missing
