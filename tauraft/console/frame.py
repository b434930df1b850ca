"""Renders the layout around every console page: the leader, the time selector, the signed-in user and the menu."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cache
from hashlib import sha256
from importlib.resources import files
from typing import Final

from markupsafe import Markup

from tauraft.console.html import ROOT, Location, hidden, joined, with_code
from tauraft.console.own_pages import TABLES, name_of
from tauraft.console.page import ConsolePage
from tauraft.errors import InvalidArgument
from tauraft.types import Status
from tauraft_primitives.console.messages import Visitor

FILES: Final = {
    "console.css": "text/css",
    "console.js": "text/javascript",
    "enter.js": "text/javascript",
    "icon.svg": "image/svg+xml",
    "morph.js": "text/javascript",
}
# A URL's query string turns the plus of a time such as 05:26:40+01:00 into a space.
_LOST_PLUS: Final = re.compile(r"(:[\d.]+) ([\d:]+)$")
_FRAME: Final = Markup("""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<link rel="icon" href="{root}files/icon.svg?{files}">
<link rel="stylesheet" href="{root}files/console.css?{files}">
<script src="{root}files/morph.js?{files}" defer></script>
<script src="{root}files/console.js?{files}" defer></script>
</head>
<body data-now="{now}" data-live="{root}live" data-here="{here}"{follows}>
<a class="skip" href="#main">Skip to content</a>
<header><a class="brand" href="{root}">{namespace}</a> {stand}
<span class="right">{moment}{who}</span></header>
<nav aria-label="Pages">{links}</nav>
<main id="main" tabindex="-1"><h1>{heading}</h1>{told}<div id="page">{body}</div></main>
<p id="stale" role="status"></p>
</body>
</html>
""")
_OUTSIDE: Final = Markup("""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{namespace}</title>
<link rel="icon" href="{root}files/icon.svg?{files}">
<link rel="stylesheet" href="{root}files/console.css?{files}">
<main><h1>{namespace}</h1><div id="page">{body}</div></main>
</html>
""")


@cache
def contents() -> dict[str, bytes]:
    """Return the contents of the console's static files (styles, scripts and icon) by file name."""
    return {name: files("tauraft.console").joinpath("files", name).read_bytes() for name in FILES}


@cache
def _version() -> str:
    """Return a hash of the static files. It is part of their URLs, so browsers can cache them until they change."""
    return sha256(b"".join(contents().values())).hexdigest()[:12]


def door(namespace: str, code: str) -> Markup:
    """Render the sign-in page, whose script submits the one-time ``code`` when a browser opens the page.

    A program that merely fetches the page, such as a chat application that previews links, does not use up the code.
    """
    body = Markup(
        '<form method="post" action="{root}enter">{code}<button>Sign in</button></form>'
        '<script src="{root}files/enter.js?{files}" defer></script>'
    ).format(root=ROOT, files=_version(), code=hidden({"code": code}))
    return _OUTSIDE.format(namespace=namespace, root=ROOT, files=_version(), body=body)


def notice(namespace: str, text: str) -> Markup:
    """Render a refusal for any visitor. The page has no header and no menu, which would name hosts and plugins.

    Parts of ``text`` between backticks appear as code.
    """
    body = Markup('<p class="note warning">{}</p><p><a href="{}">Overview</a></p>').format(with_code(text), ROOT)
    return _OUTSIDE.format(namespace=namespace, root=ROOT, files=_version(), body=body)


def framed(
    namespace: str,
    pages: Sequence[ConsolePage],
    page: ConsolePage,
    location: Location,
    visitor: Visitor,
    status: Status | None,
    oldest: datetime,
    body: Markup,
    told: Markup,
) -> Markup:
    """Render a complete HTML page: ``body`` inside the console's header and menu.

    ``oldest`` is the earliest time for which there is history. ``told`` is the result message of an action, which stays
    visible while the page refreshes.
    """
    links = [
        Markup('<a href="{}"{}>{}</a>').format(
            location.address(one.name), Markup(' aria-current="page"') if one is page else "", one.title
        )
        for one in pages
    ]
    links += [
        Markup('<a href="{}">{}</a>').format(location.address(TABLES.name, {"name": fsm}), fsm)
        for fsm in _without_page(status, pages)
    ]
    name = location.parameters.get("name", "")
    is_present = not location.parameters.get("at")
    return _FRAME.format(
        title=f"{name or page.title} - {namespace}",
        root=ROOT,
        files=_version(),
        follows=" data-follows" if page.follows and is_present else "",
        here=location.address(parameters=location.parameters) if told else "",
        told=told,
        now=location.now.isoformat(),
        namespace=namespace,
        stand=_leader(status) if is_present else "",
        moment=_moment_form(location, oldest),
        who=_who(visitor),
        links=joined(links),
        heading=f"{page.title}: {name}" if name else page.title,
        body=body,
    )


def pulse(version: str, visitor: Visitor, status: Status | None) -> Markup:
    """Render the answer to an open page's poll: the parts of the header that change, and why the node may be behind."""
    return Markup('<body data-version="{}" data-trouble="{}">{}{}</body>').format(
        version, _why_behind(status), _leader(status), _who(visitor)
    )


def _why_behind(status: Status | None) -> str:
    if status is None or status.leader is None:
        return "This node knows of no leader."
    own = next((member for member in status.members if member.peer_id == status.peer_id), None)
    if own is None:
        return "This node is not a member of the cluster."
    return "" if own.is_ready else f"This node's health is {own.health}."


def _leader(status: Status | None) -> Markup:
    if status is None or status.leader is None:
        return Markup('<span id="stand"><span class="badge bad">no leader</span></span>')
    return Markup('<span id="stand"><span class="badge good">{} leads</span></span>').format(name_of(status.leader))


def _without_page(status: Status | None, pages: Sequence[ConsolePage]) -> list[str]:
    """Return the third-party state machines that have no console page. The menu links to their tables instead."""
    known = {page.name for page in pages}
    return [] if status is None else [name for name in status.plugins_of_others if name not in known]


def moment_of(text: str | None) -> datetime | None:
    """Parse the past moment that a page should show.

    The text is either Unix seconds, from the time slider, or an ISO time. An ISO time without a zone is in UTC.
    """
    if not text:
        return None
    try:
        moment = (
            datetime.fromtimestamp(float(text), UTC)
            if text.replace(".", "", 1).isdecimal()
            else datetime.fromisoformat(_LOST_PLUS.sub(r"\1+\2", text))
        )
        return (moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)).astimezone(UTC)
    except (OverflowError, OSError, ValueError) as error:
        raise InvalidArgument(f"{text!r:.50} is not a valid date and time", option="at") from error


def _moment_form(location: Location, oldest: datetime) -> Markup:
    others = {name: value for name, value in location.parameters.items() if name not in ("at", "cursor")}
    action = ROOT + location.page
    now_s = int(location.now.timestamp())
    if not location.parameters.get("at"):
        return Markup('<a class="moment" href="{}" title="Show this page at an earlier time">History</a>').format(
            location.address(parameters=others | {"at": str(now_s)})
        )
    try:
        moment = moment_of(location.parameters["at"]) or location.now
    except InvalidArgument:
        moment = location.now
    at_s = min(int(moment.timestamp()), now_s)
    return Markup(
        '<form class="moment" action="{}">{}<label>As it was at <output>{}</output>'
        '<input type="range" name="at" min="{}" max="{}" value="{}"></label><button>Show</button><a href="{}">Now</a></form>'
    ).format(
        action, hidden(others), f"{moment.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC", min(at_s, int(oldest.timestamp()) + 1), now_s, at_s,
        location.address(parameters=others | {"at": ""}),
    )  # fmt: skip


def _who(visitor: Visitor) -> Markup:
    rank = "operator" if visitor.is_operator else "reader"
    return Markup(
        '<form id="who" class="who" method="post" action="{}leave"><span title="{}">{}, {}</span>'
        "<button>Sign out</button></form>"
    ).format(ROOT, str(visitor.who), visitor.who.label or visitor.who.host or "somebody", rank)
