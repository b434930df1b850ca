"""No error repeats a key, a token or a password that was passed in the wrong place."""

import base64
import json
import traceback
from dataclasses import fields
from pathlib import Path

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

import tauraft
from tauraft.cli.files import on_this_host, written
from tauraft.cli.main import main
from tauraft.config import ClientOptions, ClusterOptions, client_options, cluster_options
from tauraft.http.server import Server
from tauraft.http.tokens import Bearer, make_token
from tauraft.keys import Invitation, Key, Rank, hide_secrets, hkdf
from tauraft_integrations.clusters import check_address

KEY = Key(Rank.MEMBER, hkdf(b"", b"a test"))
SECRETS = {
    "digits": KEY.secret.hex(),
    "member": KEY.encode().decode(),
    "client": KEY.derive(Rank.CLIENT).encode().decode(),
    "join token": KEY.invite(Invitation("1", b"cluster", 1, 1).encode()).encode().decode(),
    "API token": make_token(KEY, Bearer(Rank.CLIENT, "shop")),
    "base64": base64.b64encode(KEY.secret).decode(),
}
OPTIONS = {field.name for kind in (ClusterOptions, ClientOptions) for field in fields(kind)}


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))


@pytest.fixture(params=SECRETS)
def secret(request):
    return SECRETS[request.param]


def error_of(function, *arguments, **options):
    """Return the traceback of the call, with the errors that caused it, or "" if the call succeeds."""
    try:
        function(*arguments, **options)
    except Exception as error:
        return "".join(traceback.format_exception(error))
    return ""


def reveals(text, secret):
    random_part = secret.rpartition(".")[2].rpartition(":")[2].lower()
    return any(random_part[start : start + 12] in text.lower() for start in range(len(random_part) - 11))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["argument", "variable", "file"])
def test_no_option_repeats_a_secret(secret, source, monkeypatch):
    for option in sorted(OPTIONS):
        with monkeypatch.context() as patched:
            given = {option: secret} if source == "argument" else {}
            if source == "variable":
                patched.setenv(f"TAURAFT_{option.upper()}", secret)
            if source == "file":
                Path("tauraft.toml").write_text(f"{option} = {json.dumps(secret)}")
            for gather in (cluster_options, client_options):
                error = error_of(gather, given.get("namespace", "/raft/a"), {} if "namespace" in given else given)
                assert not reveals(error, secret), error


def test_a_raw_key_in_place_of_its_file_is_not_repeated():
    key = "correct-horse-battery-staple-123"
    error = error_of(tauraft.Cluster, "/raft/a", key_file=key)
    assert "not the key itself" in error
    assert not reveals(error, key)


@pytest.mark.parametrize(
    "words",
    [
        "{}",
        "status {}",
        "status -n {}",
        "status -n /raft/a --key-file {}",
        "status -n /raft/a --address {}",
        "key show {}",
    ],
)
def test_no_command_repeats_a_secret(secret, words, capsys, monkeypatch):
    monkeypatch.setattr("atexit.register", lambda function: None)
    with pytest.raises(SystemExit):
        main(words.format(secret).split())
    error = capsys.readouterr().err
    assert error
    assert not reveals(error, secret)


@pytest.mark.parametrize(
    "address", ["tauraft:///a?encryption_key={}", "tauraft:///a?key_file={}", "tauraft://u:{}@127.0.0.1:1/a"]
)
def test_the_address_of_an_integration_does_not_repeat_a_key(address):
    error = error_of(check_address, address.format(SECRETS["digits"]))
    assert "InvalidOption" in error
    assert not reveals(error, SECRETS["digits"])


def test_a_tls_key_in_place_of_its_file_is_not_repeated():
    body = base64.b64encode(KEY.secret + KEY.secret[:16]).decode()
    key = f"-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n"
    error = error_of(Server, tauraft.Cluster("/raft/a"), "127.0.0.1:0", cert_file="cert.pem", key_file=key)
    assert "cert.pem" in error
    assert not reveals(error, body)


class Quoting(MemoryFileSystem):
    def get_file(self, path, *arguments, **options):
        raise RuntimeError(f"bad address {path}")

    _open = get_file


@pytest.mark.parametrize("use", [written, on_this_host])
def test_the_credentials_in_a_backup_url_are_not_repeated(use):
    fsspec.register_implementation("quoting", Quoting, clobber=True)
    url = "quoting://me:hunter2@host/app.tar?sig=s3cr3t"
    error = error_of(use(url).__enter__)
    assert "bad address" in error
    assert "hunter2" not in error and "s3cr3t" not in error


@pytest.mark.parametrize(
    "text",
    [
        f"/var/lib/docker/volumes/{'ab' * 32}/_data",
        f"cluster {'ab' * 16}",
        "client:4001",
        "worker:12@host",
        "s3://bucket/a@b",
    ],
)
def test_ordinary_names_are_not_hidden(text):
    assert hide_secrets(text) == text
