"""An HTTP client for the console that keeps its cookie, for tests that need no browser."""

from __future__ import annotations

import http.client
import secrets
from typing import Any
from urllib.parse import urlencode

from tauraft.types import Owner
from tauraft_primitives.console.messages import Admit, AdmitOperator, hash_of


class Visitor:
    """A visitor of the console. It signs in through ``cluster``, or stays anonymous if ``cluster`` is None."""

    def __init__(self, address: str, cluster: Any = None, *, is_operator: bool = False) -> None:
        self.address, self.cookie = address, ""
        if cluster is not None:
            code = secrets.token_urlsafe()
            cluster.submit((AdmitOperator if is_operator else Admit)(hash_of(code), Owner(label="alice")))
            self.enter(code)

    @classmethod
    def by_link(cls, address: str, link: str) -> Visitor:
        """Return a visitor that has signed in with a link that `tauraft console` printed."""
        visitor = cls(address)
        status, text, _ = visitor.ask("GET", link.removeprefix(f"http://{address}"))
        code = link.partition("?code=")[2]
        assert status == 200 and f'value="{code}"' in text, text
        visitor.enter(code)
        return visitor

    def enter(self, code: str) -> None:
        status, text, headers = self.ask("POST", "/console/enter", {"code": code})
        assert status == 303, text
        self.cookie = headers["set-cookie"].partition(";")[0]

    def ask(self, method: str, path: str, form: dict[str, str] | None = None, **headers: str) -> tuple[int, str, Any]:
        connection = http.client.HTTPConnection(self.address, timeout=60)
        try:
            connection.request(method, path, urlencode(form or {}), {"Cookie": self.cookie} | headers)
            response = connection.getresponse()
            return response.status, response.read().decode(), response.headers
        finally:
            connection.close()

    def see(self, page: str, **parameters: str) -> str:
        status, text, _ = self.ask("GET", f"/console/{page}?{urlencode(parameters)}")
        assert status == 200, text
        return text

    def do(self, action: str, **form: str) -> tuple[int, str]:
        status, text, _ = self.ask("POST", f"/console/{action}", form)
        return status, text
