"""The lines of a known_hosts file mean what they mean to ssh."""

import base64
import hmac

import pytest

from tauraft.backup_stores.known_hosts import HostKey, keys_of, read_known_hosts

KEY, OTHER = HostKey("ssh-ed25519", "AAAA"), HostKey("ssh-ed25519", "BBBB")


def hashed(name: str) -> str:
    parts = b"s" * 20, hmac.digest(b"s" * 20, name.encode(), "sha1")
    return "|1|" + "|".join(base64.b64encode(part).decode() for part in parts)


@pytest.mark.parametrize(
    ("hosts", "port", "is_listed"),
    [
        ("nas.example", 22, True),
        ("other,NAS.example", 22, True),
        ("*.example", 22, True),
        ("n?s.example", 22, True),
        ("*.example,!nas.*", 22, False),
        ("!other", 22, False),
        ("nas", 22, False),
        ("nasxexample", 22, False),
        ("[nas.example]:2222", 2222, True),
        ("[nas.example]:2222", 22, False),
        ("[nas.example]:2222", 2223, False),
        ("nas.example", 2222, True),
        (hashed("nas.example"), 22, True),
        (hashed("[nas.example]:2222"), 2222, True),
        (hashed("other"), 22, False),
        ("|1|damaged", 22, False),
        ("# nas.example", 22, False),
        ("#other,nas.example", 22, False),
        ("@cert-authority *.example", 22, False),
    ],
)
def test_a_line_applies_only_to_the_servers_that_it_names(hosts, port, is_listed):
    text = f"\ndamaged line\n  {hosts}\tssh-ed25519  AAAA a comment\r\n"
    assert keys_of("Nas.example", port, text).listed == ({KEY} if is_listed else set())


def test_a_server_may_have_several_keys_of_one_type():
    assert keys_of("nas", 22, "nas ssh-ed25519 AAAA\nnas ssh-ed25519 BBBB").listed == {KEY, OTHER}


def test_a_line_with_the_port_overrides_one_without():
    assert keys_of("nas", 2222, "nas ssh-ed25519 AAAA\n[nas]:2222 ssh-ed25519 BBBB").listed == {OTHER}


def test_a_revoked_key_is_reported_even_if_it_is_listed_too():
    assert keys_of("nas", 2222, "[nas]:2222 ssh-ed25519 AAAA\n@revoked * ssh-ed25519 AAAA").revoked == {KEY}


def test_the_files_of_the_user_and_of_the_system_both_count(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("tauraft.backup_stores.known_hosts.SYSTEM_FILE", str(tmp_path / "system"))
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "known_hosts").write_bytes(b"# caf\xe9\nnas ssh-ed25519 AAAA")
    (tmp_path / "system").write_text("nas ssh-ed25519 BBBB")
    assert keys_of("nas", 22, read_known_hosts()).listed == {KEY, OTHER}
