"""Uploads a file through fsspec, so that it replaces its predecessor only when it is complete.

fsspec's transactions are not enough for that. Those of SFTP and FTP need the server's /tmp, and some other backends
ignore them or fail in them. A store with real files therefore gets a partial file, which is then renamed. The data is
streamed if the backend can do that. ``files.py`` parses URLs and explains errors.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from typing import Any, BinaryIO

from tauraft.backup_stores import sftp, webdav
from tauraft.backup_stores.local_files import link_refused, partial_name
from tauraft.backup_stores.opening import is_webdav, protocols_of
from tauraft.util.backup_errors import is_missing_bucket


def uploaded(files: Any, path: str) -> AbstractContextManager[BinaryIO]:
    """Open ``path`` in the file system ``files``. An existing file stays as it is unless the block succeeds."""
    from fsspec.implementations.arrow import ArrowFSWrapper

    protocols = set(protocols_of(files))
    if "ftp" in protocols:
        return _renamed_when_complete(files, path, _ftp_file, files.mv)
    if protocols.intersection(sftp.SCHEMES):
        _refuse_folder(files, path)
        if sftp.is_link(files, path):
            raise link_refused(path, "its target")
        return _renamed_when_complete(files, path, _sftp_file, files.mv)
    if isinstance(files, ArrowFSWrapper):  # hdfs:// is one of Arrow's file systems
        _refuse_folder(files, path)
        return _renamed_when_complete(files, path, _plain_file, files.mv)
    if is_webdav(files):
        _refuse_folder(files, path)
        # ``files.mv`` would copy the file, and refuses to replace one.
        return _renamed_when_complete(
            files, path, webdav.uploaded_file, lambda *paths: files.client.move(*paths, overwrite=True)
        )
    if "s3" in protocols:
        _require_bucket(files, path)
    return _committed_when_complete(files, path)


def _require_bucket(files: Any, path: str) -> None:
    """Raise an error if the S3 bucket does not exist, because some stores would create it for the upload."""
    try:
        bucket, key, _ = files.split_path(path)
        files.call_s3("list_objects_v2", Bucket=bucket, Prefix=key, MaxKeys=1)
    except (OSError, AttributeError) as error:  # the key may allow only writes, and the backend may not be s3fs
        if is_missing_bucket(error):
            raise


def _refuse_folder(files: Any, path: str) -> None:
    """Raise an error if ``path`` is a folder. A rename would move the file into it, or on WebDAV delete its contents."""
    try:
        is_folder = files.info(path)["type"] == "directory"
    except OSError:  # the file may be new, and an SFTP account may allow only uploads
        return
    if is_folder:
        raise IsADirectoryError(errno.EISDIR, "this is a folder; add the name of a file")


@contextmanager
def _committed_when_complete(files: Any, path: str) -> Iterator[BinaryIO]:
    from fsspec.spec import AbstractBufferedFile

    # Some backends commit a file when it is closed. After an error, the transaction therefore discards it first.
    with ExitStack() as opened, files.transaction:
        out = opened.enter_context(files.open(path, "wb"))
        try:
            yield out
        except BaseException:
            if isinstance(out, AbstractBufferedFile):
                out.closed = True  # Azure's backend would commit even a discarded file
            raise
        opened.close()


@contextmanager
def _renamed_when_complete(
    files: Any,
    path: str,
    create: Callable[[Any, str], AbstractContextManager[BinaryIO]],
    rename: Callable[[str, str], object],
) -> Iterator[BinaryIO]:
    partial = partial_name(path)
    try:
        with create(files, partial) as out:
            yield out
        rename(partial, path)
    except BaseException:
        with suppress(Exception):  # the connection may be lost
            files.rm_file(partial)
        raise


@contextmanager
def _plain_file(files: Any, path: str) -> Iterator[BinaryIO]:
    with files.open(path, "wb") as out:
        yield out


@contextmanager
def _sftp_file(files: Any, path: str) -> Iterator[BinaryIO]:
    with sftp.private_file(files, path) as out:
        yield out
        sent_bytes = out.tell()
    stored_bytes = None
    with suppress(OSError):  # an account may allow only uploads
        stored_bytes = files.size(path)
    if stored_bytes is not None and stored_bytes < sent_bytes:  # paramiko ignores an error from closing the file
        raise OSError(f"the server stored only {stored_bytes:,} of {sent_bytes:,} bytes; check its free space")


@contextmanager
def _ftp_file(files: Any, path: str) -> Iterator[BinaryIO]:
    """Create a file with ftplib's client. fsspec would resume the upload for each block, which some servers mishandle."""
    client = files.ftp
    client.voidcmd("TYPE I")
    link = client.transfercmd(f"STOR {path}")
    try:
        with link:
            with link.makefile("wb") as out:
                yield out
            if hasattr(link, "unwrap"):  # over TLS, a transfer is complete only after a graceful shutdown
                link.unwrap()
    except BaseException:
        with suppress(Exception):
            client.voidresp()  # the transfer must end before its file can be deleted
        raise
    client.voidresp()
