"""Makes fsspec's SFTP backends verify the server's host key before they log in, and create private files.

fsspec's own backend uses paramiko. If the package sshfs is installed, it takes over the schemes, and uses asyncssh. By
default, both accept any server. ``known_hosts`` finds the keys that a server may have.
"""

from __future__ import annotations

import inspect
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from stat import S_ISLNK
from typing import Any, BinaryIO, Final

from tauraft.backup_stores.known_hosts import (
    SSH_PORT,
    SYSTEM_FILE,
    USER_FILE,
    HostKey,
    KnownKeys,
    entry_name,
    keys_of,
    read_known_hosts,
)
from tauraft.util.backup_errors import StoreRefused

SCHEMES: Final = ("sftp", "ssh")
CLEANUP_TIMEOUT_S: Final = 5.0


def options_for(url: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with which the backend for ``url`` checks the host key. ``settings`` are the user's."""
    import fsspec

    backend = fsspec.get_filesystem_class(url.partition("://")[0])
    if backend.__module__.startswith("sshfs."):
        return {} if "known_hosts" in settings else {"known_hosts": read_known_hosts().encode()}
    from fsspec.implementations.sftp import SFTPFileSystem

    if not issubclass(backend, SFTPFileSystem):
        return {}  # the application has registered its own backend, whose options are unknown
    place = {"port": SSH_PORT, **settings, **fsspec.utils.infer_storage_options(url)}
    host, port = place["host"], int(place["port"])
    known = keys_of(host, port, read_known_hosts())
    options: dict[str, Any] = {"transport_factory": _checking_transport(host, port, known, settings)}
    if "known_hosts" in inspect.signature(SFTPFileSystem.__init__).parameters and "known_hosts" not in settings:
        import paramiko

        # This fsspec would check the key again with paramiko's parser, which raises on a line with `@revoked` or
        # `@cert-authority`, and ignores patterns.
        options["known_hosts"] = os.devnull
        if not _is_left_to_policy(known, settings):
            options["host_key_policy"] = paramiko.AutoAddPolicy()  # it only sees keys that the transport has accepted
    return options


def _is_left_to_policy(known: KnownKeys, settings: Mapping[str, Any]) -> bool:
    """Return whether the user's own policy decides, as ssh's StrictHostKeyChecking does for an unknown server."""
    return not known.listed and settings.get("host_key_policy") is not None


def _checking_transport(host: str, port: int, known: KnownKeys, settings: Mapping[str, Any]) -> type:
    """Return a paramiko transport that refuses the wrong server at the end of the key exchange, before the login.

    fsspec's ``host_key_policy`` could not do this. Older versions lack it, and it is called too late to ask a server
    with several keys for the one that is known.
    """
    import paramiko

    kinds = {key.kind for key in known.listed - known.revoked}

    class CheckingTransport(settings.get("transport_factory") or paramiko.Transport):  # type: ignore[misc]
        def start_client(self, *arguments: Any, **options: Any) -> None:
            offer = self.get_security_options()
            offer.key_types = sorted(offer.key_types, key=lambda algorithm: _kind_of(algorithm) not in kinds)
            try:
                super().start_client(*arguments, **options)
                shown = self.get_remote_server_key()
                key = HostKey(shown.get_name(), shown.get_base64())
                if key in known.revoked or not (key in known.listed or _is_left_to_policy(known, settings)):
                    raise StoreRefused(_refusal(host, port, key, known))
            except BaseException:
                self.close()
                raise

    return CheckingTransport


def _kind_of(algorithm: str) -> str:
    """Return the type of key that a signature algorithm uses."""
    return "ssh-rsa" if algorithm.startswith("rsa-sha2-") else algorithm


def _refusal(host: str, port: int, key: HostKey, known: KnownKeys) -> str:
    name = entry_name(host, port)
    start = f"no login was sent to {name}, because its {key.kind} host key {key.fingerprint}"
    add = f"`mkdir -p ~/.ssh && ssh-keyscan -p {port} {host} >> {USER_FILE}`"
    if key in known.revoked:
        return f"{start} is revoked in known_hosts; the server needs a new key"
    if known.listed:
        return (
            f"{start} differs from the one in known_hosts, so it may be another server; if its key has really changed, "
            f"run `ssh-keygen -R '{name}'` and {add}"
        )
    return (
        f"{start} is in neither {USER_FILE} nor {SYSTEM_FILE}; if that is the server's key, run {add} as the user that "
        "runs tauraft"
    )


def uses_paramiko(files: Any) -> bool:
    return "sftp" in files.protocol and hasattr(files, "ftp")


def send_without_delay(files: Any) -> None:
    """Turn off Nagle's algorithm for paramiko, because it would delay each 32 KiB of an upload by about 40 ms."""
    if isinstance(link := files.client.get_transport().sock, socket.socket):
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


@contextmanager
def private_file(files: Any, path: str) -> Iterator[BinaryIO]:
    """Create or replace a file, which gets mode 0600 before it has any data."""
    is_paramiko = uses_paramiko(files)
    with (files.ftp if is_paramiko else files).open(path, "wb") as out:
        try:
            with suppress(OSError):  # a server may have no modes, or allow only uploads
                _request(files, "chmod", path, 0o600)
            yield out
        except BaseException:
            if is_paramiko:
                files.ftp.get_channel().settimeout(CLEANUP_TIMEOUT_S)  # Ctrl-C may have cut a request in half
            raise


def is_link(files: Any, path: str) -> bool:
    """Return whether ``path`` is a symbolic link. Return False if the server does not say."""
    try:
        found = _request(files, "lstat", path)
    except OSError:
        return False
    return S_ISLNK((found.st_mode if uses_paramiko(files) else found.permissions) or 0)


def _request(files: Any, method: str, *arguments: Any) -> Any:
    """Make an SFTP request for which fsspec has no method. Raises ``OSError`` if the server refuses it."""
    if uses_paramiko(files):
        return getattr(files.ftp, method)(*arguments)
    from asyncssh import Error
    from fsspec.asyn import sync

    async def request() -> Any:
        async with files.client.start_sftp_client() as client:
            return await getattr(client, method)(*arguments)

    try:
        return sync(files.loop, request)
    except Error as error:
        raise OSError(str(error)) from None
