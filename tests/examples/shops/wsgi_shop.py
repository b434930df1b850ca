"""The shop application for gunicorn and uWSGI. Each worker imports this module."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import parse_qs

import shop

import tauraft

shop.begin()


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    try:
        answer, status = shop.order(parse_qs(environ["QUERY_STRING"])["number"][0]), "200 OK"
    except tauraft.TauraftError as error:
        answer, status = repr(error), "503 Service Unavailable"
    start_response(status, [("Content-Type", "text/plain"), ("Content-Length", str(len(answer.encode())))])
    return [answer.encode()]
