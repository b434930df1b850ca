"""Corrects the settings of webdav4, which is fsspec's WebDAV backend, and uploads files with it.

webdav4 passes its settings on to httpx. httpx logs the URL of each request with any login in it, accepts a login only
as a tuple, which neither JSON nor a variable can express, and gives up on a server after 5 s. No error that is raised
here quotes a setting.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO, Final, cast
from urllib.parse import unquote

from tauraft.limits import BACKUP_PIECE_BYTES
from tauraft.util.backup_errors import StoreRefused
from tauraft.util.user_input import seconds

SCHEMES: Final = ("webdav", "dav")
TIMEOUT_S: Final = 60.0  # for each step of a request; a server may scan or forward a file before it answers
CHUNK_BYTES: Final = 64 << 10  # an upload reports progress after each chunk
_EXAMPLE: Final = """FSSPEC_WEBDAV='{"base_url": "https://HOST/dav", "auth": ["USER", "PASSWORD"]}'"""
_BASE_URL: Final = re.compile(
    r"(?P<scheme>https?://)(?:(?P<login>[^/?#]*)@)?(?P<rest>(?:\[[^]/]+\]|[^/?#:@]+)(?::\d*)?(?:[/?#].*)?)",
    re.IGNORECASE,
)


def options_for(url: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that override the user's ``settings`` for the backend of ``url``."""
    if re.match("[^/]*:.*@", url.partition("://")[2]):
        raise StoreRefused(f"a WebDAV URL has only a path; give the server and the login in {_EXAMPLE}")
    if "base_url" not in settings:
        raise StoreRefused(f"the server is not set, or its settings are not valid JSON; set {_EXAMPLE}")
    base_url = _BASE_URL.fullmatch(str(settings["base_url"]).strip())
    if base_url is None:
        raise StoreRefused(
            f'base_url must be an HTTP or HTTPS URL, in which a password has no "/", "?" or "#"; set {_EXAMPLE}'
        )
    auth = _login(settings.get("auth"))
    if auth is None and base_url["login"]:
        user, _, password = base_url["login"].partition(":")
        auth = unquote(user), unquote(password)
    timeout = chosen_timeout_s(settings) or settings.get("timeout", TIMEOUT_S)  # a program may set an ``httpx.Timeout``
    return {"base_url": base_url["scheme"] + base_url["rest"], "auth": auth, "timeout": timeout}


def _login(auth: Any) -> Any:
    """Convert the setting ``auth`` to a form that httpx accepts."""
    if auth is None or auth == "":
        return None
    if isinstance(auth, str):  # from an INI file, or from FSSPEC_WEBDAV_AUTH
        text = auth
        auth = None if text.startswith(("[", "{")) else text.split(":", 1)
        with suppress(ValueError):
            auth = json.loads(text)
    if isinstance(auth, list | tuple) and len(auth) == 2:
        return tuple(part if isinstance(part, bytes) else str(part) for part in auth)
    if callable(auth) or hasattr(auth, "auth_flow"):  # a program has set an ``httpx.Auth``, such as for digests
        return auth
    raise StoreRefused(f"auth must be a user and a password; set {_EXAMPLE}")


def chosen_timeout_s(settings: Mapping[str, Any]) -> float | None:
    """Return the timeout that the user has set as a number or as text, or else None."""
    try:
        return seconds(str(settings.get("timeout")))
    except ValueError:
        return None


@contextmanager
def uploaded_file(files: Any, path: str, on_progress: Callable[[int], object] | None = None) -> Iterator[BinaryIO]:
    """Collect data in a temporary file, and upload it if the block succeeds, because many servers need the size first.

    webdav4's own file would also upload what a failure has left, and reports no progress.
    """
    with tempfile.SpooledTemporaryFile(BACKUP_PIECE_BYTES) as collected:
        yield cast(BinaryIO, collected)
        size_bytes = collected.tell()
        collected.seek(0)
        files.client.upload_fileobj(
            collected, path, overwrite=True, callback=on_progress, chunk_size=CHUNK_BYTES, size=size_bytes
        )
