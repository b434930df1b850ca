"""Tests `tauraft cron check`, and `tauraft cron run` with real processes."""

from __future__ import annotations

import json
import os
import pwd
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import httpx2
import pytest

from tauraft import Client
from tauraft.cli.main import main
from tauraft_plugins.cron.crontab.names import job_names
from tauraft_plugins.cron.crontab.parser import parse
from tauraft_primitives.cron.messages import TickRow
from tests.cli.shell import NAMESPACE, Shell, shell as shell
from tests.http.console.visitors import Visitor
from tests.polling import wait_until
from tests.processes import is_alive
from tools.quick_python import QuickPython

Check = Callable[..., tuple[object, str, str]]


@pytest.fixture
def check(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Check:
    """Return a function that writes a crontab, runs a command on it, and returns the exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("time.timezone", 0)
    monkeypatch.setattr("time.altzone", 0)

    def check(text: str, *options: str, file: str = "jobs", command: str = "check") -> tuple[object, str, str]:
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).write_text(text)
        with pytest.raises(SystemExit) as ended:
            main(["cron", command, file, *options])
        return ended.value.code, *capsys.readouterr()

    return check


@pytest.mark.parametrize("command", ["check", "run"])
def test_all_errors_are_reported_at_once_without_a_cluster(check: Check, command: str) -> None:
    code, _, errors = check("61 * * * * true\n@daily true\nnonsense\n", command=command)
    assert code == 2
    assert [line.split()[0] for line in errors.splitlines()[1:]] == ["jobs:1:", "jobs:3:"]


@pytest.mark.parametrize("user", ["root", "no-such-user"])
def test_a_user_name_is_never_silently_taken_for_a_command(check: Check, user: str) -> None:
    code, _, errors = check(f"@daily {user} /bin/echo\n")
    assert code == 2 and "pass --system" in errors
    for option, expected in (("--system", user), ("--no-system", None)):
        assert json.loads(check(f"@daily {user} /bin/echo\n", option, "--json")[1])["jobs"][0]["user"] == expected


def test_the_advice_for_a_program_outside_the_path_works(
    check: Check, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = "@daily acme-report now\n"
    assert "add its folder to a line PATH= above, or pass --keep-env" in check(line)[2]
    (tmp_path / "acme-report").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert check(line)[2].endswith(f"PATH, /usr/bin:/bin; add {tmp_path} to a line PATH= above, or pass --keep-env\n")
    assert check(line, "--keep-env")[0] == check(f"PATH={tmp_path}\n{line}")[0] == 0
    assert check(f"PATH=/bin\n{line}", "--keep-env")[2].endswith("to a line PATH= above\n")


def test_only_the_json_has_the_zone_of_a_short_interval(check: Check) -> None:
    text = "CRON_TZ=Asia/Tokyo\n@every 1h true\n@every 1d false\n"
    assert re.findall(r"line \d, (.*)", check(text)[1]) == ["@every 1h", "@every 1d Asia/Tokyo"]
    assert [job["timezone"] for job in json.loads(check(text, "--json")[1])["jobs"]] == ["Asia/Tokyo"] * 2


@pytest.mark.parametrize("command", ["check", "run"])
def test_a_host_with_summer_time_refuses_a_time_of_day_without_a_zone(
    check: Check, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.altzone", -3_600)
    code, _, errors = check("30 2 * * * true\n", command=command)
    assert code != 0
    assert "jobs:1: this host is not on UTC" in errors


def test_ordinary_commands_need_no_option(check: Check) -> None:
    assert check("@daily cd / && x\n@daily cat x\n@daily mail -s hi\n@daily ./x y\n@daily x >log\n")[0] == 0


@pytest.mark.parametrize("file", ["cron.d/jobs", "etc/crontab"])
def test_the_system_crontabs_have_a_user_column(check: Check, file: str) -> None:
    assert json.loads(check("@daily root true\n", "--json", file=file)[1])["jobs"][0]["user"] == "root"


def test_a_missing_user_or_shell_is_a_warning_for_check_and_an_error_for_run(check: Check) -> None:
    for command, expected in (("check", 0), ("run", 2)):
        code, _, errors = check("SHELL=/no/shell\n@daily no-such-user true\n", "--system", command=command)
        assert code == expected and "'no-such-user' does not exist" in errors and "'/no/shell' does not" in errors


def test_only_root_runs_the_commands_of_another_user(check: Check, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    code, _, errors = check("@daily root true\n", "--system", command="run")
    assert code == 2 and "jobs:1: the command must run as 'root'" in errors


def test_check_asks_for_names_where_only_a_hash_tells_jobs_apart(check: Check) -> None:
    text = "@daily /bin/php artisan a\n@daily /bin/php artisan b\n# tauraft-name: c\n@daily /bin/php artisan c\n"
    code, output, errors = check(text)
    assert code == 0 and "crontab/jobs/c: line 4" in output and "the lines 1, 2 are all named php-<hash>" in errors


class Runner:
    """A `tauraft cron run` process that uses the node of ``shell``, and a client of the same node."""

    def __init__(self, shell: Shell, client: Client, file: Path, *options: str, shutdown_s: int) -> None:
        self.client, self.file = client, file
        entries = parse(file.read_bytes(), has_users="--system" in options).entries
        self.jobs = job_names(file.name, entries)
        self.stdout, self.stderr = file.parent / "stdout", file.parent / "stderr"
        env = shell.environment | {
            "OUTER": "outer",
            "TZ": "UTC",
            "TAURAFT_PRESET": "local",
            "TAURAFT_SHUTDOWN_TIMEOUT": str(shutdown_s),
        }
        with self.stdout.open("w") as stdout, self.stderr.open("w") as stderr:
            command = shell.command("cron", "run", str(file), *options)
            self.process = QuickPython(command, stdout=stdout, stderr=stderr, stdin=subprocess.DEVNULL, env=env)

    def reload(self, text: str, expected: str = "reloaded") -> None:
        seen = self.stderr.read_text().count(expected)
        self.file.write_text(text)
        self.process.send_signal(signal.SIGHUP)
        wait_until(lambda: self.stderr.read_text().count(expected) > seen, f"it prints {expected}", timeout_s=60)

    def run(self, job: str) -> TickRow:
        self.client.schedules.trigger(job)
        return self.last_run(job)

    def last_run(self, job: str) -> TickRow:
        def finished() -> TickRow | None:
            return next((row for row in self.client.schedules.history(job, 1) if row.finished), None)

        row: TickRow = wait_until(finished, "the run ends", timeout_s=60)
        return row


Start = Callable[..., Runner]


@pytest.fixture
def start(shell: Shell, tmp_path: Path) -> Iterator[Start]:
    runners: list[Runner] = []

    def start(text: str, *options: str, name: str = tmp_path.name, shutdown_s: int = 30) -> Runner:
        file = tmp_path / f"host{len(runners)}" / name
        file.parent.mkdir()
        file.write_text(text)
        runners.append(runner := Runner(shell, client, file, *options, shutdown_s=shutdown_s))
        wait_until(
            lambda: "running" in runner.stderr.read_text() or runner.process.poll(), "it has started", timeout_s=60
        )
        assert runner.process.poll() is None, runner.stderr.read_text()
        return runner

    with Client(NAMESPACE, data_dir=str(shell.data_dir)) as client:
        yield start
    for runner in runners:
        runner.process.kill()
        runner.process.wait()


@pytest.mark.slow
def test_a_line_runs_as_under_cron_and_its_end_is_in_the_history(start: Start, tmp_path: Path) -> None:
    runner = start(f"""
HOME={tmp_path}
WORD=" secret"
@yearly cat; echo "$PWD|$WORD|$OUTER|$PATH|${{TAURAFT_TOKEN:+token}}"%50\\%
@yearly seq 2000 >&2; printf '\\377end' >&2; exit 3
""")
    first, second = map(runner.run, runner.jobs)
    assert (first.state, first.exit_code, first.output) == ("OK", 0, f"50%\n{tmp_path}| secret||/usr/bin:/bin|token\n")
    assert (second.state, second.exit_code) == ("FAILED", 3)
    assert str(second.error).endswith("\n1999\n2000\n\ufffdend")
    assert str(second.output).endswith("\n2000\n\ufffdend") and len(str(second.output).encode()) == 2048
    assert runner.stdout.read_text() == first.output
    assert b"\n1\n2\n3\n" in runner.stderr.read_bytes()
    assert "secret" not in repr(runner.client.schedules.list())

    runner.client.schedules.put("other", "@yearly", function=runner.jobs[0], args={"command": "true"})
    assert "cannot be the function of another schedule" in str(runner.run("other").error)
    assert runner.stdout.read_text() == first.output


@pytest.mark.slow
def test_keep_env_passes_all_variables_but_those_of_tauraft(start: Start) -> None:
    runner = start('@yearly echo "$OUTER|$TAURAFT_PRESET"\n', "--keep-env")
    assert runner.run(runner.jobs[0]).output == "outer|\n"


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the user")
def test_root_runs_a_line_as_its_user(start: Start) -> None:
    runner = start("@yearly nobody echo $(id -u) $(id -G) $LOGNAME >/dev/stdout\n", "--system")
    nobody = pwd.getpwnam("nobody")
    assert runner.run(runner.jobs[0]).output == f"{nobody.pw_uid} {nobody.pw_gid} nobody\n"


@pytest.mark.slow
def test_a_timeout_ends_the_command_and_its_children(start: Start) -> None:
    runner = start("@yearly sleep 60 & echo $!; wait\n", "--run-timeout", "1")
    # On a busy machine, a run may time out before its shell has started.
    row = wait_until(lambda: (ended := runner.run(runner.jobs[0])).output and ended, "a run starts its child")
    assert (row.state, row.exit_code, str(row.error)[:12]) == ("FAILED", 143, "TimeoutError")
    assert not is_alive(int(str(row.output)))


@pytest.mark.slow
def test_sigterm_lets_a_running_command_finish(start: Start, tmp_path: Path) -> None:
    runner = start(f"@yearly echo begun; until [ -e {tmp_path}/go ]; do sleep 0.05; done\n@yearly true\n")
    runner.client.schedules.trigger(runner.jobs[0])
    wait_until(runner.stdout.read_text, "the output arrives while the command runs", timeout_s=60)
    runner.process.terminate()
    idle = start("", name="empty")  # this takes long enough for the signal to arrive
    (tmp_path / "go").touch()
    assert runner.process.wait(60) == 0
    assert idle.last_run(runner.jobs[0]).state == "OK"


@pytest.mark.slow
def test_a_command_that_outlasts_a_shutdown_cleans_up_and_counts_as_lost(start: Start) -> None:
    line = "@yearly trap 'sleep 0.2; echo cleaned; exit 0' TERM; (echo begun; exec sleep 60) & wait\n"
    runner = start(line, shutdown_s=0)
    runner.client.schedules.trigger(runner.jobs[0])
    wait_until(runner.stdout.read_text, "the command runs", timeout_s=60)
    runner.process.terminate()
    assert runner.process.wait(60) == 0
    assert (runner.stdout.read_text(), runner.last_run(runner.jobs[0]).state) == ("begun\ncleaned\n", "LOST")


@pytest.mark.slow
def test_http_serves_the_console_and_the_metrics_of_a_failing_line(start: Start) -> None:
    runner = start("@yearly false\n", "--http", "127.0.0.1:0")
    (url,) = re.findall(r"http://127\S+", runner.stderr.read_text())
    runner.run(runner.jobs[0])
    failing = re.compile(rf'tauraft_cron_failing_jobs\{{.*"{runner.jobs[0]}".*}} 1')
    with httpx2.Client(base_url=url, trust_env=False, follow_redirects=True, timeout=60) as http:
        wait_until(lambda: failing.search(http.get("/metrics").text), "the metrics show the failure", timeout_s=30)
        assert http.get("/").status_code == 401
    assert NAMESPACE in Visitor(urlsplit(url).netloc, runner.client).see("")


@pytest.mark.slow
def test_sighup_applies_a_valid_file_and_leaves_running_commands_alone(start: Start, tmp_path: Path) -> None:
    slow = f"@yearly echo begun; until [ -e {tmp_path}/go ]; do sleep 0.05; done\n"
    named = "# tauraft-name: a\n@yearly echo"
    runner = start(f"{slow}{named} old\n", name="edited")
    runner.client.schedules.trigger(runner.jobs[0])
    wait_until(runner.stdout.read_text, "the command runs", timeout_s=60)
    runner.reload(f"{named} faulty\nnonsense\n", "edited:3: expected a comment")
    assert runner.run("crontab/edited/a").output == "old\n"
    runner.reload(f"# tauraft-name: slow\n{slow}{named} new\n")
    assert runner.run("crontab/edited/a").output == "new\n"
    assert "was not started" in str(runner.run("crontab/edited/slow").output)
    runner.reload("")
    assert not runner.client.schedules.list("crontab/edited/")
    runner.reload(f"{named} again\n")
    assert runner.run("crontab/edited/a").output == "again\n"
    (tmp_path / "go").touch()
    assert runner.last_run(runner.jobs[0]).state == "OK"


@pytest.mark.slow
def test_a_newly_named_line_keeps_its_pause_and_runs_once_beside_a_host_with_the_old_file(start: Start) -> None:
    line, job = "@every 1s echo ran\n", "crontab/naming/a"
    old = start(line, "--overlap", "allow", name="naming")
    schedules = old.client.schedules
    schedules.pause(old.jobs[0])
    new = start(f"# tauraft-name: a\n{line}", "--overlap", "allow", name="naming")
    assert [one.paused for one in schedules.list("crontab/naming/")] == [True, True]
    schedules.resume(old.jobs[0])
    schedules.resume(job)
    wait_until(lambda: any(row.state == "OK" for row in schedules.history(job)), "a tick has ended", timeout_s=60)
    old.process.kill()
    wait_until(new.stdout.read_text, "the named job takes over", timeout_s=60)
    schedules.pause(job)
    begun = {row.scheduled_at for row in schedules.history(old.jobs[0]) if row.started}
    assert not [row for row in schedules.history(job) if row.exit_code == 0 and row.scheduled_at in begun]


@pytest.mark.slow
def test_a_removed_line_is_deleted_when_the_last_old_host_stops(start: Start) -> None:
    other = start("@yearly echo kept\n", name="rollout2")
    old = start("@yearly echo kept\n@yearly echo removed\n", name="rollout")
    new = start("@monthly echo kept\n", name="rollout")
    assert new.jobs == old.jobs[:1] and old.jobs[1] in new.stderr.read_text()
    assert old.run(old.jobs[1]).output == "removed\n"
    old.process.terminate()

    def jobs() -> dict[str, str]:
        return {job.name: job.spec for job in new.client.schedules.list("crontab/rollout")}

    wait_until(
        lambda: jobs() == {new.jobs[0]: "@monthly", other.jobs[0]: "@yearly"}, "only that line is deleted", timeout_s=60
    )


@pytest.mark.slow
def test_a_runner_needs_none_of_the_options_of_the_node_on_its_host(tmp_path: Path) -> None:
    shell, key, file = Shell(tmp_path), tmp_path / "key-file", tmp_path / "jobs"
    key.touch(0o600)
    key.write_text("5a" * 32)
    file.write_text("@every 1s echo ran\n")
    with ExitStack() as stack:
        for arguments, expected in ((("up", "--key-file", str(key)), "is up"), (("cron", "run", str(file)), "ran")):
            env = shell.environment | {"TAURAFT_PRESET": "local"}
            process = QuickPython(shell.command(*arguments), stdout=subprocess.PIPE, text=True, env=env)
            stack.callback(process.communicate)
            stack.callback(process.kill)
            assert process.stdout is not None and expected in process.stdout.readline()


@pytest.mark.slow
def test_a_line_that_returns_with_its_pause_is_reported(start: Start) -> None:
    runner = start("@yearly echo one\n", name="rollback")
    runner.client.schedules.pause(runner.jobs[0])
    runner.reload("@yearly echo two\n")
    assert "is paused" not in runner.stderr.read_text()
    runner.reload("@yearly echo one\n")
    assert f":1: this line is paused until you run `tauraft cron resume {runner.jobs[0]}`" in runner.stderr.read_text()
