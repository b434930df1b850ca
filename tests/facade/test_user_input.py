"""Tests ``tauraft.util.user_input`` and its callers.

Text that people type, paste or save must either work like its clean form, or raise an error that names the cause.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click import BadParameter

from tauraft import Client, Cluster, InvalidNamespace, InvalidOption
from tauraft.cli import Seconds, Target
from tauraft.config.sources import is_set_outside
from tauraft.keys import Invitation, Key, Rank, parse_keys, read_key_file
from tauraft.util.addresses import normal
from tauraft.util.user_input import boolean, clean, decode_text, listed, meant, seconds, whole

KEY = "0123456789abcdef" * 4
MEMBERS = Key(Rank.MEMBER, bytes.fromhex(KEY))
NAMESPACE = "/raft/x"

SAVED: list[Callable[[str], bytes]] = [
    lambda text: f"\ufeff{text}".replace("\n", "\r\n").encode(),
    lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    lambda text: text.encode("utf-16-le"),
    lambda text: text.encode("utf-16-be"),
    lambda text: f"\n{text} \t\n\n".encode(),
    lambda text: text.replace("\n", "\r").encode(),
]


@pytest.mark.parametrize("save", SAVED)
@pytest.mark.parametrize(
    "text",
    [
        f"{KEY}\n",
        f'"{KEY}"\n',
        f"“{KEY}”\n",
        f"# shop\n{KEY}  # until spring\n",
        f"{KEY.upper()}\n",
        f"export TAURAFT_ENCRYPTION_KEY='{KEY}'\n",
    ],
)
def test_a_key_file_is_read_however_it_was_saved(tmp_path: Path, save: Callable[[str], bytes], text: str) -> None:
    (tmp_path / "key").write_bytes(save(text))
    assert read_key_file(str(tmp_path / "key")) == (MEMBERS,)


@pytest.mark.parametrize("save", SAVED)
def test_a_key_file_may_hold_several_client_keys(save: Callable[[str], bytes]) -> None:
    keys = MEMBERS.derive(Rank.CLIENT), Key(Rank.MEMBER, bytes(32)).derive(Rank.CLIENT)
    assert parse_keys(save("\n".join(key.encode().decode() for key in keys))) == keys


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ("", "empty"),
        ("# only this\n", "empty"),
        (KEY[:-1], "line 1 has 63 hexadecimal digits instead of 64$"),
        (f"{KEY[:40]}\n{KEY[40:]}", "line 1 has 40 .* broken over several lines"),
        (f"{KEY}\nsecret", "line 2 is not a valid key"),
    ],
)
def test_the_error_for_an_invalid_key_file_gives_the_cause_but_not_the_content(content: str, says: str) -> None:
    with pytest.raises(ValueError, match=says) as refused:
        parse_keys(content.encode())
    assert "secret" not in str(refused.value) and KEY[:8] not in str(refused.value)


def pasted(text: str) -> bytes:
    """Return ``text`` as if copied from a web page, with a code fence and non-breaking spaces."""
    return ("```toml\n" + text.replace(" = ", " =\u00a0") + "```\n").encode()


@pytest.mark.parametrize("save", [*SAVED, pasted])
@pytest.mark.parametrize("head", ["", "[tauraft]\n"])
def test_the_options_file_is_read_however_it_was_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, save: Callable[[str], bytes], head: str
) -> None:
    monkeypatch.chdir(tmp_path)
    text = f"{head}preset = 'Local'\nsession_ttl = '1m'\npeers = 'localhost:4001'\ninsecure = 'yes'\nexpect = 3\n"
    (tmp_path / "tauraft.toml").write_bytes(save(text))
    options = Cluster(NAMESPACE).options
    assert (options.preset, options.session_ttl, options.insecure, options.expect) == ("local", 60, True, 3)
    assert options.peers == ("/dns/localhost/tcp/4001",)


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("Preset = 'local'", "did you mean preset"),
        ("session-ttl = 5", "did you mean session_ttl"),
        (f"encryption_key = '{KEY}'", "key_file"),
        ("preset = “local”", "use straight quotes"),
        ("preset = local", "strings must be quoted"),
        ("insecure = True", "booleans are written true or false"),
    ],
)
def test_an_invalid_line_in_tauraft_toml_raises_an_error_with_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, says: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tauraft.toml").write_text(f"{line}\n")
    with pytest.raises(InvalidOption, match=says) as refused:
        Cluster(NAMESPACE)
    assert KEY not in str(refused.value)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("preset", "local\r", "local"),
        ("preset", " Local ", "local"),
        ("preset", "", "regional"),
        ("storage", '"memory"', "memory"),
        ("session_ttl", "15s", 15),
        ("session_ttl", "", 10),
        ("insecure", "True", True),
        ("insecure", "off\r", False),
        ("expect", "3.0", 3),
        ("expect", "", None),
        ("history_bytes", "64 MiB", 64 << 20),
        ("encryption_key", "", ()),
        ("encryption_key", f"'{KEY}'\r", (MEMBERS,)),
        ("allow", "one; two\r", ("one", "two")),
        ("allow", '["one", "two"]', ("one", "two")),
        ("peers", "localhost:4001 [::1]:4001", ("/dns/localhost/tcp/4001", "/ip6/::1/tcp/4001")),
        ("discovery", "", ()),
        ("label", "“a worker”", "a worker"),
        ("data_dir", "data\r", "data"),
        ("data_dir", "'data' ", "data"),
        ("data_dir", "~/data", os.path.expanduser("~/data")),
    ],
)
def test_environment_variables_tolerate_quotes_whitespace_and_units(
    monkeypatch: pytest.MonkeyPatch, name: str, text: str, value: Any
) -> None:
    monkeypatch.setenv(f"TAURAFT_{name.upper()}", text)
    assert getattr(Cluster(NAMESPACE).options, name) == value


def test_an_existing_data_directory_with_a_trailing_carriage_return_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data\r").mkdir()
    monkeypatch.setenv("TAURAFT_DATA_DIR", f"{tmp_path}/data\r")
    assert Cluster(NAMESPACE).options.data_dir == f"{tmp_path}/data\r"


@pytest.mark.parametrize(
    ("variable", "text", "says"),
    [
        ("TAURAFT_SESSION_TTL", "soon", "with a unit like 10s"),
        ("TAURAFT_SESSION_TTL", "1,5", "with a unit like 10s"),
        ("TAURAFT_HISTORY_BYTES", "64MB", "KiB, MiB or GiB"),
        ("TAURAFT_INSECURE", "maybe", "true or false"),
        ("TAURAFT_SESSION-TTL", "5", "did you mean TAURAFT_SESSION_TTL"),
        ("TAURAFT_STATEDIR", "x", "did you mean TAURAFT_STATE_DIR"),
        ("TAURAFT_PEERS", "http://10.0.0.5:4001/", "write 10.0.0.5:4001"),
    ],
)
def test_an_invalid_environment_variable_raises_an_error_with_the_cause(
    monkeypatch: pytest.MonkeyPatch, variable: str, text: str, says: str
) -> None:
    monkeypatch.setenv(variable, text)
    with pytest.raises(InvalidOption, match=says):
        Cluster(NAMESPACE)


def test_a_namespace_is_normalized_for_whitespace_quotes_and_unicode() -> None:
    for typed in ("/raft/caf\u00e9\r\n", " /raft/caf\u00e9", "/raft/cafe\u0301", "'/raft/caf\u00e9'"):
        assert Cluster(typed).namespace == Client(typed).namespace == "/raft/caf\u00e9"
    with pytest.raises(InvalidNamespace):
        Cluster("/raft/a b")


def test_unambiguous_durations_sizes_booleans_and_lists_are_parsed() -> None:
    assert [seconds(text) for text in ("10", "10s", "5m", "1.5 min", "500ms", "1h30m", " 2 Hours ")] == [
        10, 10, 300, 90, 0.5, 5400, 7200,
    ]  # fmt: skip
    assert [boolean(text) for text in ("yes", "ON", "0", "False")] == [True, True, False, False]
    assert whole("2GiB") == 2 << 30
    assert listed("a, b;c\nd") == ("a", "b", "c", "d")
    assert clean("\ufeff 'a' \r\n") == "a" and clean("'a' or 'b'") == "'a' or 'b'"
    assert normal(" 10.0.0.5:4001\r") == "/ip4/10.0.0.5/tcp/4001"
    assert meant("nothing-like-it", ["preset"]) == ""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("text", ["", "é", "#\n", "#一\n", "a = 'Привет, 世界'\n"])
def test_text_is_decoded_however_short_it_is_and_however_it_was_saved(text: str, encoding: str) -> None:
    assert decode_text(text.encode(encoding)) == text


def test_the_command_line_accepts_duration_units_and_quoted_namespaces() -> None:
    assert Seconds(0).convert("1m", None, None) == 60
    with pytest.raises(BadParameter, match="with a unit like 10s"):
        Seconds(0).convert("soon", None, None)
    assert Target(namespace="'/raft/x'\r").required_namespace() == "/raft/x"


def test_is_set_outside_detects_options_from_the_environment_or_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`tauraft up` needs this to apply its default label only if the user has set none."""
    monkeypatch.chdir(tmp_path)
    assert not is_set_outside("label")
    monkeypatch.setenv("TAURAFT_LABEL", " ")
    assert not is_set_outside("label")
    (tmp_path / "tauraft.toml").write_text("label = 'web'\n")
    assert is_set_outside("label")
    (tmp_path / "tauraft.toml").unlink()
    monkeypatch.setenv("TAURAFT_LABEL", "web")
    assert is_set_outside("label")


def test_a_join_token_may_be_broken_over_lines() -> None:
    invitation = Invitation("ab", bytes(16), 1, 9_999_999_999)
    token = MEMBERS.invite(invitation.encode())
    text = token.encode().decode()
    for typed in (text, f"{text[:80]}\r\n{text[80:160]}\r\n{text[160:]}\r\n", f"'{text}'"):
        assert Cluster(NAMESPACE, join_token=typed).options.join_token == token


@pytest.mark.parametrize("address", ["10.0.0.256:4001", "/dns4/1000.0.0.1/tcp/4001"])
def test_an_out_of_range_ip_address_is_refused_and_not_treated_as_a_host_name(address: str) -> None:
    with pytest.raises(ValueError, match="must be at most 255"):
        normal(address)


@pytest.mark.parametrize(("read", "text"), [(whole, "1.000"), (whole, "1,000"), (seconds, "nan")])
def test_ambiguous_numbers_and_nan_are_refused(read: Callable[[str], float], text: str) -> None:
    with pytest.raises(ValueError, match=f"got {text!r}"):
        read(text)


@pytest.mark.parametrize("typed", ["6M", "6 M", "1M2d", "1M 12h", "1d6M"])
def test_a_capital_m_that_may_mean_months_is_refused(typed: str) -> None:
    with pytest.raises(ValueError, match="can mean months"):
        seconds(typed)


@pytest.mark.parametrize(("typed", "meaning"), [("1H30M", 5_400), ("1M30S", 90), ("6MIN", 360), ("500MS", 0.5)])
def test_capital_units_with_one_meaning_are_accepted(typed: str, meaning: float) -> None:
    assert seconds(typed) == meaning


@pytest.mark.parametrize(("has_file", "cause"), [(False, "the working directory"), (True, "cannot be read")])
def test_a_closed_working_directory_is_not_reported_as_an_unreadable_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_file: bool, cause: str
) -> None:
    def refuse(*_: object) -> None:  # permissions would not stop root
        raise PermissionError(13, "Permission denied")

    monkeypatch.chdir(tmp_path)
    if has_file:
        (tmp_path / "tauraft.toml").touch()
    monkeypatch.setattr("tauraft.config.sources.open", refuse, raising=False)
    with pytest.raises(InvalidOption, match=cause):
        Cluster(NAMESPACE)
