"""Backups to imitations of fsspec's backends. ``test_real_stores.py`` checks the same against the real ones."""

import ftplib
import os
import shutil
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import trio
from fsspec.implementations.arrow import ArrowFSWrapper
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from tauraft.cli.files import written
from tauraft.errors import InvalidArgument
from tauraft.node.backups.storage import FsspecStorage, StorageProblem


class Blob(AbstractBufferedFile):
    """Like Azure's file, this ignores transactions, and is committed when it is closed."""

    def _upload_chunk(self, final=False):
        Path(self.path).write_bytes(self.buffer.getvalue())


def upload_to_webdav(file, path, **options):
    Path(path).write_bytes(file.read())


def move_on_webdav(source, target, overwrite=False):
    if os.path.exists(target) and not overwrite:
        raise FileExistsError(target)
    shutil.rmtree(target, ignore_errors=True)  # a server replaces even a folder
    os.replace(source, target)


@pytest.fixture
def store(tmp_path, monkeypatch):
    """Serve every URL from the current directory, which has an old backup. The test sets the ``protocol``."""

    class Store(AbstractFileSystem):
        cachable = False
        mv, rm_file = staticmethod(os.replace), staticmethod(os.unlink)
        ls, call_s3 = MagicMock(), MagicMock()
        split_path = MagicMock(return_value=("bucket", "app.tar", None))
        ftp = MagicMock(open=open, stat=os.stat, lstat=os.lstat, chmod=os.chmod)
        ftp.transfercmd = lambda command: MagicMock(makefile=Path(command.removeprefix("STOR ")).open)
        client = MagicMock(http=MagicMock(), upload_fileobj=upload_to_webdav, move=move_on_webdav)

        def info(self, path):
            return {"type": "directory" if os.path.isdir(path) else "file", "size": self.ftp.stat(path).st_size}

        def _open(self, path, mode, **options):
            if self.protocol in ("sftp", "ftp"):
                raise FileNotFoundError("the server has no /tmp")
            return Blob(self, path, mode)

    monkeypatch.chdir(tmp_path)
    Path("app.tar").write_bytes(b"old")
    files = Store()
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda url, **options: (files, "app.tar"))
    return files


def stored():
    return {path.name: path.read_bytes() for path in Path().iterdir()}


def back_up():
    with written("memory://app.tar") as out:
        out.write(b"new")


def s3_error(kind, code, operation):
    error = kind("refused")
    error.__cause__ = Exception(f"An error occurred ({code}) when calling the {operation} operation: refused")
    return error


@pytest.mark.parametrize("protocol", ["az", "webdav", "sftp", "ftp"])
@pytest.mark.parametrize("failure", [None, OSError, KeyboardInterrupt])
def test_only_a_complete_upload_replaces_its_predecessor(store, protocol, failure):
    store.protocol = protocol
    with pytest.raises(failure, match="cut off") if failure else nullcontext(), written("memory://app.tar") as out:
        out.write(b"new")
        if failure:
            raise failure("cut off")
    out.close()  # as the garbage collector does
    assert stored() == {"app.tar": b"old" if failure else b"new"}


def test_a_backend_without_transactions_replaces_only_with_a_complete_upload(store, monkeypatch):
    files = ArrowFSWrapper(pytest.importorskip("pyarrow.fs").LocalFileSystem())
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda url, **options: (files, os.path.abspath("app.tar")))
    with pytest.raises(OSError, match="cut off"), written("memory://app.tar"):
        raise OSError("cut off")
    assert stored() == {"app.tar": b"old"}
    back_up()
    assert stored() == {"app.tar": b"new"}


def test_an_option_that_sshfs_lacks_is_blamed_on_sshfs(store):
    store.ls.side_effect = TypeError("SSHClientConnectionOptions.prepare() got an unexpected keyword argument 'x'")
    with pytest.raises(StorageProblem, match="the package sshfs"):
        trio.run(FsspecStorage("memory://bucket", "/raft/a").list)


def test_a_webdav_request_that_is_cut_off_replaces_nothing(store):
    def upload_half(file, path, **options):
        Path(path).write_bytes(file.read(1))
        raise OSError("cut off")

    store.protocol, store.client.upload_fileobj = "webdav", upload_half
    with pytest.raises(OSError, match="cut off"):
        back_up()
    assert stored() == {"app.tar": b"old"}


def test_a_webdav_folder_is_not_replaced(store):
    store.protocol = "webdav"
    os.unlink("app.tar")
    os.mkdir("app.tar")
    with pytest.raises(OSError, match="this is a folder"):
        back_up()
    assert os.path.isdir("app.tar")


@pytest.mark.parametrize("protocol", ["sftp", "ftp"])
def test_overlapping_uploads_do_not_mix(store, protocol):
    store.protocol = protocol
    with written("memory://app.tar") as out:
        back_up()
        out.write(b"x")
    assert stored() == {"app.tar": b"x"}


@pytest.mark.parametrize("protocol", ["sftp", "ftp"])
def test_an_upload_that_fails_at_its_very_end_replaces_nothing(store, protocol):
    store.protocol = protocol
    store.ftp.voidresp.side_effect = ftplib.error_perm("552 no free space")
    store.ftp.stat = lambda path: MagicMock(st_size=1, st_mode=None)
    with pytest.raises(OSError, match="free space"):
        back_up()
    assert stored() == {"app.tar": b"old"}


def test_an_sftp_upload_is_private_from_its_beginning_and_stays_so(store):
    store.protocol = "sftp"
    with written("memory://app.tar"):
        assert [path.stat().st_mode & 0o777 for path in Path().glob("*.partial")] == [0o600]
    assert os.stat("app.tar").st_mode & 0o777 == 0o600


@pytest.mark.parametrize("protocol", ["s3", "sftp"])
def test_an_account_that_may_only_upload_can_back_up(store, protocol):
    store.protocol = protocol
    store.call_s3 = store.ftp.stat = MagicMock(side_effect=s3_error(PermissionError, "AccessDenied", "ListObjectsV2"))
    back_up()
    assert stored() == {"app.tar": b"new"}


def test_a_missing_bucket_is_neither_written_to_nor_empty(store):
    store.protocol = "s3"
    store.ls.side_effect = store.call_s3.side_effect = s3_error(FileNotFoundError, "NoSuchBucket", "ListObjectsV2")
    with pytest.raises(StorageProblem, match="check the bucket's name"):
        trio.run(FsspecStorage("memory://bucket", "/raft/a").list)
    with pytest.raises(OSError, match="check the bucket's name"):
        back_up()
    assert stored() == {"app.tar": b"old"}


@pytest.mark.parametrize(
    ("code", "operation", "setting", "is_advised"),
    [
        ("MissingContentLength", "PutObject", "", True),
        ("XAmzContentSHA256Mismatch", "UploadPart", "", True),
        ("MissingContentLength", "PutObject", "when_required", False),
        ("SignatureDoesNotMatch", "ListObjectsV2", "", False),
        ("AccessDenied", "PutObject", "", False),
    ],
)
def test_only_a_refused_checksum_gets_advice_about_checksums(store, monkeypatch, code, operation, setting, is_advised):
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", setting)
    store.open = MagicMock(side_effect=s3_error(OSError, code, operation))
    with pytest.raises(OSError, match="refused") as manual:
        back_up()
    with pytest.raises(StorageProblem, match="refused") as automatic:
        trio.run(FsspecStorage("memory://bucket", "/raft/a").write, "x", [b"x"])
    for raised in manual, automatic:
        assert ("AWS_REQUEST_CHECKSUM_CALCULATION=when_required" in str(raised.value)) == is_advised


def test_overlapping_local_backups_do_not_mix(store):
    with written("app.tar") as first:
        first.write(b"first")
        with written("app.tar") as second:
            second.write(b"second")
        assert Path("app.tar").read_bytes() == b"second"
    assert stored() == {"app.tar": b"first"}


def test_a_local_backup_deletes_only_what_its_killed_predecessors_left(store):
    others = {"app.tar.mine.partial", "app.tar.1.0123abcd.partial"}
    for name in "app.tar.0123abcd.partial", *others:
        Path(name).touch()
    with written("app.tar"):
        assert "app.tar.0123abcd.partial" not in stored()
    assert set(stored()) == {"app.tar", *others}


@pytest.mark.parametrize("kind", ["fifo", "link to fifo", "link to device", "link to descriptor"])
def test_a_stream_is_refused_and_stays_as_it_is(store, kind):
    with open("app.tar", "rb") as redirected:  # like stdout after `> app.tar`
        if kind == "fifo":
            os.mkfifo("stream")
        else:
            os.mkfifo("fifo")
            targets = {"fifo": "fifo", "device": os.devnull, "descriptor": f"/dev/fd/{redirected.fileno()}"}
            os.symlink(targets[kind.removeprefix("link to ")], "stream")
        before = os.lstat("stream").st_ino
        with pytest.raises(InvalidArgument, match="expected a regular file"), written("stream"):
            pass
    assert os.lstat("stream").st_ino == before


def test_a_link_to_a_folder_is_refused(store):
    os.symlink(".", "backups")
    with pytest.raises(IsADirectoryError), written("backups"):
        pass
    assert os.path.islink("backups")


@pytest.mark.parametrize("target", ["app.tar", "missing.tar", "latest.tar"])
@pytest.mark.parametrize("prefix", ["", "memory://"], ids=["local", "sftp"])
def test_a_link_to_a_file_is_refused_and_its_target_stays(store, monkeypatch, target, prefix):
    store.protocol = "sftp"
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda url, **options: (store, "latest.tar"))
    os.symlink(target, "latest.tar")
    with pytest.raises(InvalidArgument, match=r"latest\.tar is a symbolic link"), written(f"{prefix}latest.tar"):
        pass
    assert os.readlink("latest.tar") == target and Path("app.tar").read_bytes() == b"old"
    assert sorted(os.listdir()) == ["app.tar", "latest.tar"]
