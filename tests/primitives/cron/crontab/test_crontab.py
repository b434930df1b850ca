"""Tests how a crontab is parsed, and how its jobs are named."""

from __future__ import annotations

import codecs
from pathlib import Path

import pytest

from tauraft_plugins.cron.crontab.commands import outcome_of_command
from tauraft_plugins.cron.crontab.names import job_names
from tauraft_plugins.cron.crontab.parser import Entry, parse

SAMPLE = """\
# Nightly work
GREETING = " grüß dich "
CRON_TZ=Europe/Berlin

09,39 3 * * SAT  www-data  report --day $(date +\\%F)
@hourly root mail -s Hello ops%Dear ops,%%50\\% done
"""
VARIABLES = {"GREETING": " grüß dich ", "CRON_TZ": "Europe/Berlin"}
ENTRIES = [
    Entry(5, "09,39 3 * * SAT", "Europe/Berlin", "www-data", "report --day $(date +%F)", "", VARIABLES),
    Entry(6, "@hourly", "Europe/Berlin", "root", "mail -s Hello ops", "Dear ops,\n\n50% done\n", VARIABLES),
]
SAVED = {
    "plain": SAMPLE.encode(),
    "bom": SAMPLE.encode("utf-8-sig"),
    "crlf": SAMPLE.replace("\n", "\r\n").encode(),
    "crlf-twice": SAMPLE.replace("\n", "\r\r\n").encode(),
    "cr": SAMPLE.replace("\n", "\r").encode(),
    "no-final-newline": SAMPLE.rstrip().encode(),
    "dos-end": SAMPLE.encode() + b"\x1a",
    "utf-16": SAMPLE.replace("\n", "\r\n").encode("utf-16"),
    "utf-16-be": codecs.BOM_UTF16_BE + SAMPLE.encode("utf-16-be"),
    "utf-16-le-unmarked": SAMPLE.encode("utf-16-le"),
    "utf-16-be-unmarked": SAMPLE.encode("utf-16-be"),
    "utf-32": SAMPLE.encode("utf-32"),
    "tabs": SAMPLE.replace("  ", "\t").replace(" * ", "\t*\t").encode(),
    "no-break-spaces": SAMPLE.replace("  ", "\xa0").replace(" = ", "\xa0=\xa0").replace("3 *", "3\xa0*").encode(),
    "padded": SAMPLE.replace("\n", " \xa0\n\u200b\t").encode(),
    "latin-1-comment": SAMPLE.encode().replace(b"Nightly", b"N\xe4chtlich"),
    "form-feed-in-comment": SAMPLE.replace("Nightly", "\f\u2028* * * * * root x").encode(),
}


def entries_of(text: str) -> list[Entry]:
    crontab = parse(text.encode(), has_users=False)
    assert crontab.errors == []
    return crontab.entries


def names_of(*lines: str) -> list[str]:
    return job_names("app", entries_of("\n".join(lines)))


@pytest.mark.parametrize("form", SAVED)
def test_a_crontab_means_the_same_however_it_was_saved(form: str) -> None:
    crontab = parse(SAVED[form], has_users=True)
    assert (crontab.entries, crontab.errors, crontab.warnings) == (ENTRIES, [], [])


@pytest.mark.parametrize(
    ("line", "variables"),
    [
        ("A=b c", {"A": "b c"}),
        ("A=", {"A": ""}),
        ("A=''", {"A": ""}),
        ("A = 'say \"x\"'", {"A": 'say "x"'}),
        ("A=it's", {"A": "it's"}),
        ("A=$B=50%\\", {"A": "$B=50%\\"}),
        ("'A B'=c", {"A B": "c"}),
    ],
)
def test_a_variable_is_unquoted_and_not_expanded(line: str, variables: dict[str, str]) -> None:
    assert entries_of(f"{line}\n@daily x")[0].variables == variables


def test_variables_and_the_time_zone_apply_to_the_lines_below_them() -> None:
    entries = entries_of("@daily a\nA=1\nCRON_TZ=Asia/Tokyo\n@daily b\nA=2\nCRON_TZ=\n@daily c")
    found = [(entry.variables.get("A"), entry.timezone) for entry in entries]
    assert found == [(None, "UTC"), ("1", "Asia/Tokyo"), ("2", "UTC")]


@pytest.mark.parametrize(
    ("text", "command", "stdin"),
    [
        ("A=b x # it's part of the command", "A=b x # it's part of the command", ""),
        (r"test \! -d x", r"test \! -d x", ""),
        (r"echo a\\b", r"echo a\b", ""),
        (r"cat \\ -%a\\b%", "cat \\ -", "a\\\\b\n"),
        ("cat%", "cat", ""),
        ("-n -sq echo -n", "echo -n", ""),
        ("7z a 'x\xa0y'", "7z a 'x\xa0y'", ""),
    ],
)
def test_a_command_is_split_and_unescaped_as_cron_does(text: str, command: str, stdin: str) -> None:
    (entry,) = entries_of(f"* * * * * {text}")
    assert (entry.command, entry.stdin) == (command, stdin)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b"61 * * * * root x", "minute"),
        (b"* * * * /bin/x --now", "five time fields"),
        (b"* * *", "five time fields"),
        (b"*/5 * * * * * root x", "another time field"),
        (b"0 0 9 * * MON-FRI root x", "another time field"),
        (b"@every 1h 30m root x", "another time field"),
        (b"@reboot root x", "@reboot cannot run"),
        (b"@every 6M root x", "months"),
        (b"@often root x", "unknown schedule"),
        (b"@daily root", "command is missing"),
        (b"@daily -n root -q", "command is missing"),
        (b"@daily root -x y", "found the option '-x'"),
        (b"@daily /bin/x now", "expected a user name"),
        (b"@daily root x \\", "cannot continue"),
        ("@daily root rm\xa0x".encode(), r"'\xa0'"),
        ("@daily root x \u2013-all".encode(), r"'\u2013'"),
        (b"@daily root caf\xe9", "save the file as UTF-8"),
        (b"@daily root x\0", "save the file as UTF-8"),
        (b"@daily root cat%" + b"x" * 5000, "put it into a file"),
        (b"export A=b", "without the word export"),
        (b'A="b" # why', "must end at the next"),
        ("A=\u201cb\u201d".encode(), "typographic quotes"),
        (b"CRON_TZ=Europe/Berlim", "Europe/Berlin"),
        (b"m h dom mon dow command", "expected a comment"),
    ],
)
def test_each_bad_line_is_reported_with_its_cause(line: bytes, cause: str) -> None:
    errors = parse(b"\r\n".join([b"# first", line, b"@daily root fine", line]), has_users=True).errors
    assert [error.line for error in errors] == [2, 4]
    assert cause in errors[0].text


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("MAILTO=ops", "MAILTO is not used"),
        ("TZ=Asia/Tokyo", "set CRON_TZ"),
        ("PATH=$PATH:/opt", "not expanded"),
        ("A=b # why", "part of the value"),
        ("@daily -n x", "-n is ignored"),
        ("@daily x\nCRON_TZ=Asia/Tokyo", "CRON_TZ has no effect"),
        ("A=1\n@daily x\nPATH=/bin", "PATH has no effect"),
        ("# tauraft-name: a\n#@daily a\n@daily b", "directly above a command"),
        ("@daily a # tauraft-name: a\n@daily b", "on a line of its own"),
        ("@daily x $(date +%F)", "write \\%"),
        ("@daily echo '5% more'", "write \\%"),
    ],
)
def test_a_line_that_does_not_do_what_it_seems_to_gets_a_warning(line: str, cause: str) -> None:
    (warning,) = parse(line.encode(), has_users=False).warnings
    assert cause in warning.text


@pytest.mark.parametrize(
    ("text", "hours", "lines"),
    [
        ("* * * * * x\n30 2 * * * x\n@daily y", (1, 2), [2]),
        ("30 2 * * * x", (0, 1), [1]),
        ("30 2 * * * x", (0, 0), []),
        ("CRON_TZ=UTC\n30 2 * * * x", (1, 2), []),
        ("CRON_TZ=\n30 2 * * * x", (1, 2), [2]),
        ("TZ=Europe/Berlin\n30 2 * * * x", (1, 2), [2]),
        ("*/5 * * * * x\n@hourly y\n@every 1d z", (-5, -4), []),
        ("*/15 * * * * x\n@hourly y", (5.5, 5.5), [2]),
        ("0 */2 * * * x\n0 */3 * * * y", (8, 8), [2]),
        ("* * * * MON x", (1, 2), [1]),
        ("* * 1 * * x", (1, 2), [1]),
        ("* * * JAN * x", (1, 2), [1]),
    ],
)
def test_a_line_needs_cron_tz_if_the_zone_of_the_host_would_change_its_times(
    text: str, hours: tuple[float, float], lines: list[int]
) -> None:
    errors = parse(text.encode(), has_users=False, host_offsets_s=[int(one * 3_600) for one in hours]).errors
    assert [error.line for error in errors if "CRON_TZ=" in error.text] == lines


def test_too_many_lines_are_an_error() -> None:
    assert [error.line for error in parse(b"@daily x\n" * 1_001, has_users=False).errors] == [1_001]


def test_names_never_change_because_hosts_of_different_versions_must_agree() -> None:
    assert names_of("@daily /opt/backup.sh --all") == ["crontab/app/backup.sh-48c9d97a"]


@pytest.mark.parametrize(
    ("command", "program"),
    [
        ("cd /srv && python3 -u manage.py clearsessions", "manage.py"),
        ("if [ -x /bin/x ]; then /usr/bin/mailman notify; fi", "mailman"),
        ("test -e /run/x 2>&1 || MODE=1 /sbin/scrub -A", "scrub"),
        ("PASSWORD='a; secret' TOKEN=`echo a secret` KEY=$(echo a secret) dump -psecret", "dump"),
        ("PASSWORD=a\\ secret curl https://u:secret@host/secret", "curl"),
        ("A=$(echo $(id) secret b) B=${C:-a secret b} nice -n 10 flock -w 5 /run/lock /bin/tidy", "tidy"),
        ("$TOOL secret", "command"),
    ],
)
def test_a_name_shows_the_program_and_no_argument(command: str, program: str) -> None:
    assert names_of(f"@daily {command}")[0].rpartition("-")[0] == f"crontab/app/{program}"


def test_a_name_survives_a_move_a_new_schedule_and_new_variables() -> None:
    assert names_of("@daily a", "@daily b") == names_of("X=1", "@hourly b", "# moved", "@weekly a")[::-1]


def test_equal_commands_get_distinct_names_that_do_not_depend_on_their_order() -> None:
    blocks = ["DB=a\n@daily x", "DB=b\n@daily x", "DB=a\n@hourly x"]
    names = names_of(*blocks)
    assert len(set(names)) == 3
    assert names_of(*blocks[::-1]) == names[::-1]


def test_a_duplicate_line_is_a_second_job() -> None:
    (name,) = names_of("@daily x")
    assert names_of("@daily x", "@daily x") == [name, f"{name}-2"]


def test_the_crontab_of_the_manual_has_no_error_or_warning() -> None:
    page = (Path(__file__).parents[4] / "docs/primitives/crontab.md").read_text(encoding="utf-8")
    crontab = parse(page.split("```ini\n")[1].split("```")[0].encode(), has_users=False)
    assert (len(crontab.entries), crontab.errors, crontab.warnings) == (2, [], [])


@pytest.mark.parametrize(
    ("output", "end"),
    [("\n", ""), ("a\r\n\x1b[2J\tb\n", "\na\n\\x1b[2J\tb"), ("a\n" * 99, "\na" * 10), ("a" * 999, "\n" + "a" * 500)],
    ids=["empty", "control-characters", "many-lines", "long-line"],
)
def test_the_error_of_a_failed_command_ends_with_its_last_lines(output: str, end: str) -> None:
    assert outcome_of_command(3, output).error == f"the process exited with code 3{end}"
    assert outcome_of_command(0, output).error is None


@pytest.mark.parametrize(
    "comment", ["# tauraft-name: db:dump", "#Tauraft_Name=db:dump\n", "#\xa0tauraft name :\tdb:dump "]
)
def test_a_comment_names_the_next_command_only(comment: str) -> None:
    assert [entry.name for entry in entries_of(f"{comment}\n@daily a\n# name: b\n@daily b")] == ["db:dump", None]


@pytest.mark.parametrize("name", ["", "two words", "a/b", "x" * 101, "taken"])
def test_a_name_must_be_valid_and_unique(name: str) -> None:
    text = f"# tauraft-name: taken\n@daily a\n# tauraft-name: {name}\n@daily b"
    assert [error.line for error in parse(text.encode(), has_users=False).errors] == [3]
