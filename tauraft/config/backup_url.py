"""Validates the option ``backup_url``, and keeps the credentials that it may contain out of messages."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from typing import Final
from urllib.parse import unquote

_SECRET_SETTING: Final = re.compile("auth|pass|secret|token|key|credential|connection_string|cookie|headers", re.I)
_HARMLESS_SETTING: Final = re.compile("file|path|policy|hosts", re.I)  # such as key_filename


def checked_url(text: str) -> str:
    """Return ``text`` as a URL for fsspec. A plain path becomes a ``file://`` URL.

    Raises ``ValueError`` if fsspec or the package for the URL's scheme is missing, or if the URL cannot be used.
    """
    scheme, is_url, place = text.partition("://")
    if not is_url:
        if re.match(r"\w+:/", text):
            raise ValueError("expected a directory or a URL such as s3://bucket/folder, with two slashes")
        scheme, place = "file", os.path.expanduser(text)
    if "::" in text:  # fsspec splits there, even in a path or a password
        raise ValueError('chained URLs are not supported, because a cache would hide changes; use a URL without "::"')
    if scheme == "memory":
        raise ValueError("memory:// would lose the backups with this process; use a directory or a bucket")
    if scheme in ("file", "local") and is_url:
        scheme, place = "file", os.path.expanduser(place)
    if not re.fullmatch(r"[\w+.-]+", scheme) or not place:
        raise ValueError("expected a directory or a URL such as s3://bucket/folder")
    try:
        import fsspec

        fsspec.get_filesystem_class(scheme)
    except (ImportError, ValueError) as error:
        raise ValueError(
            f"{scheme}:// needs fsspec and the package for that scheme, such as s3fs for s3:// ({error})"
        ) from None
    return f"file://{os.path.abspath(place)}" if scheme == "file" else text


def shown_url(url: str) -> str:
    """Return ``url`` without its user, password and query."""
    scheme, _, place = url.partition("://")
    return url if scheme == "file" else f"{scheme}://{_split(place)[1]}"


def without_secrets(text: str, url: str, settings: Mapping[str, object] | None = None) -> str:
    """Replace credentials in ``text``, which is usually the message of another library's error.

    These are the credentials in ``url`` and in ``settings``, which is fsspec's configuration.
    """
    if url.startswith("file://"):
        return text
    secrets = {*_secrets_of_url(url), *_secrets_of_setting("", settings)}
    for secret in sorted(secrets | set(map(unquote, secrets)), key=len, reverse=True):
        if secret:
            text = re.sub(rf"(?<![A-Za-z0-9]){re.escape(secret)}(?![A-Za-z0-9])", "***", text, flags=re.IGNORECASE)
    return text


def _secrets_of_url(url: str) -> set[str]:
    login, _, query = _split(url.partition("://")[2])
    # A library may cut a secret at any of the characters that separate the parts of a URL.
    return {login, query, *re.split("[:/@?#]", login), *(part.partition("=")[2] for part in query.split("&"))}


def _secrets_of_setting(name: str, value: object, is_secret: bool = False) -> Iterator[str]:
    is_secret = is_secret or bool(_SECRET_SETTING.search(name) and not _HARMLESS_SETTING.search(name))
    if isinstance(value, Mapping):
        for key, part in value.items():
            yield from _secrets_of_setting(str(key), part, is_secret)
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _secrets_of_setting(name, part, is_secret)
    elif isinstance(value, str):
        if is_secret:  # a library may quote the value with escapes, and an error about a header does so as bytes
            yield from (value, value.strip(), repr(value)[1:-1], repr(value.encode(errors="replace"))[2:-1])
        if "://" in value:
            yield from _secrets_of_url(value)


def _split(place: str) -> tuple[str, str, str]:
    """Split the part of a URL after its scheme into the login, the location and the query."""
    login, _, rest = place.rpartition("@")
    location, _, query = rest.partition("?")
    # If a "?" precedes the last "@", that "@" may be part of the query, and so may the text after it.
    return (login, "***", rest) if "?" in login else (login, location, query)
