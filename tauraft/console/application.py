"""The console's web application: routing, access control, and live updates of open pages.

Every page needs a sign-in, which a cookie identifies (``tauraft_primitives.console``). No code of a page runs for other
visitors. Response headers forbid scripts and styles from other origins, and forbid embedding the console in another page.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final
from urllib.parse import parse_qsl

from markupsafe import Markup
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from tauraft.console.blocks import Block, Cell, Facts, Link, Note
from tauraft.console.contributions import pages_of, plotted_metrics_of
from tauraft.console.frame import FILES, contents, door, framed, moment_of, notice, pulse
from tauraft.console.html import ROOT, Location, Writer, unquoted
from tauraft.console.numbers import Numbers
from tauraft.console.own_pages import OVERVIEW
from tauraft.console.page import Answers, Change, ConsolePage, Reach, View, available_history
from tauraft.errors import TauraftError, public_text
from tauraft.hookspecs.plugin_finder import described
from tauraft.types import Status
from tauraft_primitives.console.messages import Enter, IsAdmitted, Leave, Visitor, WhoVisits, hash_of

_log: Final = logging.getLogger(__name__)  # noqa: TID251 - never used on the engine's thread
VISIT_S: Final = 12 * 3_600
# An open page is fetched again this often even if the cluster is idle, because plots and overdue jobs depend on time.
REFRESH_EVERY_S: Final = 10
# How many threads handle signing in and out. These calls may wait for a leader, and must not block other requests.
MOST_AT_THE_DOOR: Final = 4
MOST_FORM_BYTES: Final = 1 << 20
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class Console:
    """Serves the console of one cluster as the Starlette app ``application``.

    The caller records metric samples in ``numbers``. ``clock`` returns the Unix time in seconds.
    ``session_names`` describes the processes that own the sessions with the given ids.
    """

    def __init__(
        self,
        cluster: Any,
        numbers: Numbers,
        clock: Callable[[], float],
        session_names: Callable[[Reach, Iterable[int]], Awaitable[Mapping[int, str]]] | None = None,
    ) -> None:
        self._session_names = session_names
        self._reach, self._numbers, self._clock = Reach(cluster), numbers, clock
        self._door = Reach(cluster, MOST_AT_THE_DOOR)
        self._namespace: str = cluster.namespace
        # The cookie's name includes the namespace, because browsers share cookies across ports.
        self._cookie = f"tauraft-{sha256(self._namespace.encode()).hexdigest()[:8]}"
        # Load the plugins now, as the node does. Otherwise the console could pick up packages that are installed later.
        plugins = getattr(getattr(cluster, "options", None), "plugins", ())
        self._pages = pages_of(plugins, self._log_plugin_error)
        numbers.keep(plotted_metrics_of(plugins, self._log_plugin_error))
        self.application = Starlette(
            routes=[
                Route("/", self._page),
                Route("/enter", self._door_page),
                Route("/enter", self._enter, methods=["POST"]),
                Route("/leave", self._leave, methods=["POST"]),
                Route("/live", self._live),
                Route("/files/{name}", self._file),
                Route("/{page}", self._page),
                Route("/{page}/{action}", self._act, methods=["POST"]),
            ],
            exception_handlers={HTTPException: self._refused},
        )

    def _log_plugin_error(self, error: TauraftError) -> None:
        _log.error(
            "%s: a plugin failed, and the console runs without its contribution: %s",
            self._namespace,
            error,
            exc_info=error,
        )

    # ---- pages ----

    async def _page(self, request: Request) -> Response:
        visitor = await self._visitor(request)
        name = request.path_params.get("page", OVERVIEW.name)
        page = self._pages.get(name)
        if page is None:
            raise HTTPException(404, "There is no such page.")
        return await self._answer(request, visitor, page, [], 200)

    async def _answer(
        self, request: Request, visitor: Visitor, page: ConsolePage, told: list[Block], code: int
    ) -> Response:
        parameters = unquoted(request.query_params.items())
        now = datetime.fromtimestamp(self._clock(), UTC)
        may_change = visitor.is_operator and not parameters.get("at")
        writer = Writer(Location(page.name, parameters, may_change, now))
        try:
            at = moment_of(parameters.get("at"))
            writer.location = replace(writer.location, at=at)
            numbers = self._numbers if at is None else self._numbers.until(at)
            view = View(parameters, at, True, may_change, numbers, self._reach)
            blocks = list(await page.show(view))
            blocks += view.notes_on_omissions(blocks)
            if page is OVERVIEW and at is None and not view.part:
                blocks[:0] = await self._summaries(view, writer)
            body = writer.blocks(blocks)
            if writer.session_names and self._session_names is not None:
                writer.session_names |= await self._session_names(self._reach, writer.session_names)
                body = writer.blocks(blocks)
        except TauraftError as error:
            body, code = writer.blocks([Note(public_text(error), "bad")]), 503
        except (Exception, SystemExit) as error:  # a bug in the plugin's page
            body, code = writer.blocks([self._error_note(error, f"The page {page.title}")]), 500
        if not request.headers.get("X-Part"):
            body = await self._framed(page, writer.location, visitor, body, writer.blocks(told))
        return HTMLResponse(body.encode(errors="replace"), code, HEADERS)

    async def _summaries(self, view: View, writer: Writer) -> list[Block]:
        """Collect what the pages report for the home page, which must stay usable if one of them fails."""
        facts: list[tuple[str, Cell]] = []
        notes: list[Block] = []
        for page in self._pages.values():
            if page.summary is None:
                continue
            try:
                found = list(await page.summary(view))
                writer.block(Facts(found))  # raises if the result is malformed
                facts += found
            except TauraftError:  # the page itself shows the cause
                facts.append((page.title, Link("unavailable", page.name, tone="warning")))
            except (Exception, SystemExit) as error:  # a bug in the plugin's summary
                notes.append(self._error_note(error, f"The summary of the page {page.title}"))
        return [Facts(facts), *notes] if facts else notes

    def _error_note(self, error: BaseException, what: str) -> Note:
        """Log an error, and return a note about it to show on the page."""
        _log.error("%s: %s of the console failed", self._namespace, what, exc_info=error)
        return Note(
            f"{what} failed: {described(error)}", "bad", "The node that serves the console has logged the traceback."
        )

    async def _framed(
        self, page: ConsolePage, location: Location, visitor: Visitor, body: Markup, told: Markup
    ) -> Markup:
        status = await self._status()
        oldest = location.now
        if location.parameters.get("at"):
            try:
                oldest = (await available_history(self._reach, "FROM history LIMIT 0")).since_time or oldest
            except TauraftError as error:
                _log.info(
                    "%s: the console could not determine how far back the history goes: %s", self._namespace, error
                )
        return framed(self._namespace, tuple(self._pages.values()), page, location, visitor, status, oldest, body, told)

    async def _status(self) -> Status | None:
        try:
            status: Status = await self._reach("status")
        except TauraftError:
            return None
        return status

    async def _file(self, request: Request) -> Response:
        name = request.path_params["name"]
        if name not in FILES:
            raise HTTPException(404, "There is no such file.")
        return Response(contents()[name], 200, HEADERS | {"Cache-Control": "max-age=86400"}, FILES[name])

    async def _refused(self, request: Request, error: Exception) -> Response:
        assert isinstance(error, HTTPException)
        return HTMLResponse(notice(self._namespace, error.detail), error.status_code, HEADERS)

    # ---- signing in and out ----

    async def _visitor(self, request: Request) -> Visitor:
        """Return the visitor who has signed in, or else raise ``HTTPException``.

        This reads the node's own state, so a sign-in stays valid while there is no leader.
        """
        visitor: Visitor | None = None
        if secret := request.cookies.get(self._cookie):
            try:
                visitor = await self._reach("query", WhoVisits(hash_of(secret)), consistency="stale")
            except TauraftError as error:
                _log.info("%s: the console cannot check who is signed in: %s", self._namespace, error)
                why = f"This node cannot check your sign-in at the moment. {_how_to_diagnose(self._namespace)}"
                raise HTTPException(503, why) from error
        if visitor is None:
            raise HTTPException(401, _how_to_sign_in(self._namespace, await self._status()))
        return visitor

    async def _door_page(self, request: Request) -> Response:
        return HTMLResponse(door(self._namespace, request.query_params.get("code", "")), 200, HEADERS)

    async def _enter(self, request: Request) -> Response:
        _must_be_ours(request)
        visit = secrets.token_urlsafe(32)
        code = (await _form(request)).get("code", "")
        try:
            is_in = await self._door("query", IsAdmitted(hash_of(code))) and await self._door(
                "submit", Enter(code, hash_of(visit))
            )
        except TauraftError as error:
            _log.info("%s: the console cannot sign a visitor in: %s", self._namespace, error)
            why = f"Signing in is not possible at the moment. {_how_to_diagnose(self._namespace)}"
            raise HTTPException(503, why) from error
        if not is_in:
            raise HTTPException(
                403, "This link was used already, or is older than two minutes. Run `tauraft console` again."
            )
        response = RedirectResponse(ROOT, 303, HEADERS)
        is_secure = request.url.scheme == "https"
        response.set_cookie(self._cookie, visit, VISIT_S, path=ROOT, secure=is_secure, httponly=True, samesite="lax")
        return response

    async def _leave(self, request: Request) -> Response:
        _must_be_ours(request)
        secret = request.cookies.get(self._cookie)
        if secret:
            try:
                if await self._door("query", WhoVisits(hash_of(secret))) is not None:
                    await self._door("submit", Leave(secret))
            except TauraftError as error:
                _log.info("%s: the console cannot sign a visitor out: %s", self._namespace, error)
                why = f"Signing out failed, so you are still signed in. {_how_to_diagnose(self._namespace)}"
                raise HTTPException(503, why) from error
        response = RedirectResponse(ROOT, 303, HEADERS)
        response.delete_cookie(self._cookie, path=ROOT)
        return response

    # ---- changes ----

    async def _act(self, request: Request) -> Response:
        _must_be_ours(request)
        visitor = await self._visitor(request)
        page = self._pages.get(request.path_params["page"])
        action = None if page is None else page.actions.get(request.path_params["action"])
        if page is None or action is None:
            raise HTTPException(404, "There is no such action.")
        if not visitor.is_operator:
            raise HTTPException(403, "Only an operator may change something, and you have not signed in as one.")
        form = await _form(request)
        try:
            done = await action(Change(form, visitor.who, self._reach))
            # The note stays while the page below it is updated, so it says when it was true.
            told: Block = Note(done, "good", f"At {datetime.fromtimestamp(self._clock(), UTC):%H:%M:%S} UTC.")
            code = 200
        except TauraftError as error:
            told, code = Note(public_text(error), "bad"), 409
        except (Exception, SystemExit) as error:  # a bug in the plugin's action
            told, code = self._error_note(error, f"The action {request.path_params['action']}"), 500
        return await self._answer(request, visitor, page, [told], code)

    # ---- live updates ----

    async def _live(self, request: Request) -> Response:
        """Answer the poll of an open page, with a version that changes whenever the page may have changed."""
        visitor = await self._visitor(request)
        status = await self._status()
        state = status and (status.revision, status.state, status.members, status.warnings)
        version = sha256(repr((state, visitor, self._clock() // REFRESH_EVERY_S)).encode()).hexdigest()[:16]
        return HTMLResponse(pulse(version, visitor, status).encode(errors="replace"), 200, HEADERS)


def _how_to_sign_in(namespace: str, status: Status | None) -> str:
    if status is None or status.leader is None:
        return f"This node knows of no leader, and signing in needs one. {_how_to_diagnose(namespace)}"
    return (
        f"Sign in to see this page. Run `tauraft -n {namespace} console` on a machine that has access to this cluster."
    )


def _how_to_diagnose(namespace: str) -> str:
    """Advise a visitor who may not be signed in. An error's own text would not do, since it can name hosts and paths."""
    return f"To find the cause, run `tauraft -n {namespace} doctor`, which works without a leader."


def _must_be_ours(request: Request) -> None:
    """Reject a form submitted from another site (cross-site request forgery), based on the browser's origin headers."""
    if request.headers.get("Sec-Fetch-Site") == "same-origin":
        return  # skip the check of the Host header, which a proxy may have changed
    origin = request.headers.get("Origin")
    if origin is not None and origin.partition("://")[2] != request.headers.get("Host"):
        raise HTTPException(403, "This form was sent by another site; nothing was done.")


async def _form(request: Request) -> Answers:
    data = b""
    async for chunk in request.stream():
        data += chunk
        if len(data) > MOST_FORM_BYTES:
            raise HTTPException(413, "The form is too large; nothing was done.")
    try:
        return Answers(unquoted(parse_qsl(data.decode(), keep_blank_values=True, max_num_fields=100)))
    except ValueError as error:
        raise HTTPException(400, "The form cannot be read; nothing was done.") from error
