"""Opens the fsspec file system for a backup's URL, and describes its errors without their secrets.

Every use of fsspec begins here, so that manual and automatic backups reach a server in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from tauraft.backup_stores import sftp, webdav
from tauraft.config.backup_url import without_secrets
from tauraft.util.backup_errors import StoreRefused, advice_for


def open_store(url: str, **options: Any) -> tuple[Any, str]:
    """Return a new file system for ``url``, and the URL's path in it. This blocks while the backend connects.

    The instance is not shared with the application, which may use fsspec too. ``options`` go to the backend.
    """
    import fsspec

    for link in url.split("::"):  # a chained URL, such as simplecache::sftp://..., has several backends
        scheme = link.partition("://")[0]
        if scheme in sftp.SCHEMES:
            options[scheme] = sftp.options_for(link, settings_of(*sftp.SCHEMES))
        elif scheme in webdav.SCHEMES:
            options[scheme] = webdav.options_for(link, settings_of(*webdav.SCHEMES))
    files, path = fsspec.core.url_to_fs(url, skip_instance_cache=True, **options)
    if sftp.uses_paramiko(files):
        sftp.send_without_delay(files)
    return files, path


def closer_of(files: Any) -> Callable[[], object]:
    """Return a function that closes the connections of ``files``. It does not keep ``files`` itself alive."""
    close: Callable[[], object] = lambda: None  # noqa: E731
    if sftp.uses_paramiko(files):  # paramiko's thread would keep an unused connection open for ever
        close = files.client.close
    elif is_webdav(files):
        close = files.client.http.close
    return close


def protocols_of(files: Any) -> tuple[str, ...]:
    return (files.protocol,) if isinstance(files.protocol, str) else tuple(files.protocol)


def is_webdav(files: Any) -> bool:
    return "webdav" in protocols_of(files)


def settings_of(*schemes: str) -> dict[str, Any]:
    """Return what fsspec's variables and files set for a backend that has the names ``schemes``."""
    from fsspec.config import conf

    found = [conf.get(scheme) for scheme in schemes]
    return {name: value for one in found if isinstance(one, Mapping) for name, value in one.items()}


def described(error: Exception, url: str) -> str:
    """Return the text that follows "could not use URL" in a message: the cause in parentheses, and any remedy.

    The errors of fsspec's backends often quote credentials, so never chain ``error`` to the one that you raise.
    """
    if isinstance(error, StoreRefused):
        return f"({error})"
    from fsspec.config import conf

    return f"({without_secrets(f'{type(error).__name__}: {error}', url, conf)}){advice_for(error)}"
