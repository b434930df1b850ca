"""`tauraft sql` reads the past with `--as-of` and `--since`, and says where the history begins."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import datetime
from random import Random
from typing import Any

import pytest

import tauraft
from tauraft.cli.main import main
from tests.cli.shell import NAMESPACE, Shell, shell

__all__ = ["shell"]

COUNT = "SELECT count(*) FROM history"
LONG_AGO = "2001-01-01T00:00:00Z"


@pytest.fixture(scope="module")
def forgetful(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """Yield a shell whose node has dropped its oldest history."""
    made = Shell(tmp_path_factory.mktemp("state"))
    options: dict[str, Any] = {"listen": "127.0.0.1:0", "preset": "local", "expect": 1, "history_bytes": 200_000}
    with tauraft.Cluster(NAMESPACE, data_dir=made.data_dir, timeout=60, **options) as node:
        for number in range(20):
            node.kv.put("large", Random(number).randbytes(100_000).hex())  # history files are compressed
            if node.sql(COUNT).since:
                break
        node.kv.put("last", b"")
        yield made


@pytest.mark.slow
def test_as_of_takes_a_revision_or_a_time(shell: Shell) -> None:
    first = shell.json("kv", "put", "past", "old")["revision"]
    found: Any = shell.json("sql", "SELECT at FROM history WHERE key = 'past'")
    shell.run("kv", "put", "past", "new")
    for as_of in (str(first), found["rows"][0][0]):
        past = shell.json("sql", "--as-of", as_of, "SELECT value FROM kv WHERE key = 'past'")
        assert (past["rows"], past["since"], past["since_time"]) == ([["old"]], None, None)


@pytest.mark.slow
def test_since_and_as_of_bound_the_history(shell: Shell) -> None:
    first, second, _ = (shell.json("kv", "put", "changed", value)["revision"] for value in "abc")
    query = "SELECT revision, at FROM history WHERE key = 'changed' ORDER BY revision"
    whole: Any = shell.json("sql", query)["rows"]
    later = shell.json("sql", "--stale", "--since", str(first), query)
    assert (later["since"], later["rows"]) == (first, whole[1:])
    between = shell.json("sql", "--since", whole[0][1], "--as-of", str(second), query)
    assert (between["since_time"], between["rows"]) == (whole[0][1], whole[1:2])


@pytest.mark.slow
def test_a_whole_history_gets_no_notice(shell: Shell) -> None:
    done = shell.run("sql", COUNT)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_a_notice_says_where_a_shortened_history_begins(forgetful: Shell) -> None:
    as_json = forgetful.run("--json", "sql", COUNT)
    found = json.loads(as_json.stdout)
    assert found["since"] > 0 and datetime.fromisoformat(found["since_time"]).tzinfo is not None
    assert as_json.stderr == ""
    assert forgetful.run("sql", COUNT).stderr == (
        f"tauraft: history begins after revision {found['since']} ({found['since_time']}); earlier changes are not "
        "included\n"
    )
    for arguments in (["--since", str(found["since"]), COUNT], ["SELECT count(*) FROM kv"]):
        done = forgetful.run("sql", *arguments)
        assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "value", "others"),
    [
        ("--as-of", "0", []),
        ("--as-of", LONG_AGO, []),
        ("--since", "0", []),
        ("--since", LONG_AGO, ["--as-of", "2999-01-01T00:00:00Z"]),
    ],
)
def test_a_compacted_refusal_names_a_flag_that_works(
    forgetful: Shell, flag: str, value: str, others: list[str]
) -> None:
    refused = forgetful.run("--json", "sql", flag, value, *others, COUNT)
    error = json.loads(refused.stderr)["error"]
    assert (refused.returncode, error["code"]) == (1, "compacted")
    [(named, revision)] = re.findall(r"(--[a-z-]+) (\d+)", error["message"])
    assert named == flag
    forgetful.json("sql", named, revision, *others, COUNT)


@pytest.mark.parametrize("flag", ["--as-of", "--since"])
@pytest.mark.parametrize(
    ("value", "problem"),
    [
        *(
            (text, "expected a revision or a time with a UTC offset")
            for text in ("now", "", "-1", "²", "2030-01-31 09:00")
        ),
        (str(1 << 63), "is not in the range"),
    ],
)
def test_a_bad_value_is_a_usage_error(capsys: pytest.CaptureFixture[str], flag: str, value: str, problem: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["-n", "/raft/nobody", "sql", f"{flag}={value}", "SELECT 1"])
    printed = capsys.readouterr().err
    assert f"'{flag}'" in printed and problem in printed
