"""The deployment examples and docs/operations/deployment.md allow for the longest stop that tauraft's defaults permit."""

from __future__ import annotations

import math
import re
import runpy
import shlex

import yaml
from gunicorn.config import Config

from tauraft.client.departure import LONGEST_LEAVE_S
from tauraft.config import SHUTDOWN_TIMEOUT_S
from tauraft.facade.caller_core import BODIES_TIMEOUT_S, CLOSE_TIMEOUT_S
from tauraft.facade.primitives import CUT_OFF_S
from tauraft.limits import FINAL_BACKUP_S, STANDBYS_TIMEOUT_S
from tauraft.server.replica import LAST_S
from tests.docs.command_lines import why_wrong
from tests.docs.pages import DOCS, section
from tests.examples.deployment_files import DEPLOY, kubernetes, text_of
from tests.hosts.manifest import read_manifest

# A close waits for the blocks of the lost holds, for the end of the session, and for background work to stop.
ENDING_S = math.ceil(BODIES_TIMEOUT_S + CLOSE_TIMEOUT_S / 2 + CUT_OFF_S)
LEAVING_S = STANDBYS_TIMEOUT_S + LONGEST_LEAVE_S
# The drain and the close can each take the whole shutdown_timeout (SAFETY 103).
STEPS_S = [SHUTDOWN_TIMEOUT_S, SHUTDOWN_TIMEOUT_S, ENDING_S, LEAVING_S, LAST_S, FINAL_BACKUP_S]
DISPOSABLE_S = sum(STEPS_S)
WITH_BACKUP_S = DISPOSABLE_S - LEAVING_S
MEMBER_S = WITH_BACKUP_S - FINAL_BACKUP_S


def number(pattern: str, text: str) -> int:
    (found,) = re.findall(pattern, text, flags=re.MULTILINE)
    return int(found)


def test_the_manual_states_the_longest_stops_and_allows_more_than_them() -> None:
    text = section(DOCS / "operations/deployment.md", "Time to stop")
    totals = [(int(longest), int(allowed)) for longest, allowed in re.findall(r"\| (\d+) s \| (\d+) s \|", text)]
    assert [longest_s for longest_s, _ in totals] == [MEMBER_S, WITH_BACKUP_S, DISPOSABLE_S]
    assert all(longest_s < allowed_s for longest_s, allowed_s in totals)
    steps = section(DOCS / "reference/shutdown.md", "The order of a shutdown")
    assert [int(step) for step in re.findall(r"\. \| (\d+) s \|", steps)] == STEPS_S


def test_docker_and_compose_allow_a_node_its_longest_stop() -> None:
    assert number(r"--stop-timeout (\d+)", text_of("Dockerfile")) > MEMBER_S
    for service in yaml.safe_load(text_of("compose.yaml"))["services"].values():
        assert number(r"^(\d+)s$", service["stop_grace_period"]) > MEMBER_S
    assert number(r"allow (\d+) s", text_of("compose.yaml")) > WITH_BACKUP_S


def test_stop_hooks_run_can_stop_and_leave_a_node_time_for_its_longest_stop() -> None:
    unit, pod = text_of("tauraft.service"), kubernetes()["StatefulSet"]["spec"]["template"]["spec"]
    (line,) = re.findall(r"^ExecStop=(.*)$", unit, flags=re.MULTILINE)
    for command, allowed_s in (
        (shlex.split(line), number(r"^TimeoutStopSec=(\d+)", unit)),
        (pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"], pod["terminationGracePeriodSeconds"]),
    ):
        assert {"can-stop", "--reserve"} <= set(command) and why_wrong(" ".join(command[1:])) is None
        assert allowed_s - int(command[command.index("--wait") + 1]) >= max(30, MEMBER_S)


def test_gunicorn_and_its_container_allow_a_disposable_replica_its_longest_stop() -> None:
    manifest = read_manifest()
    graceful_s = runpy.run_path(str(DEPLOY / "app" / "gunicorn.conf.py"))["graceful_timeout"]
    assert number(r"A stop takes at most (\d+) s", text_of("app/gunicorn.conf.py")) == DISPOSABLE_S
    assert DISPOSABLE_S < graceful_s < manifest.grace_s - int(manifest.pre_stop[1])
    assert graceful_s < number(r"--stop-timeout (\d+)", text_of("app/Dockerfile"))


def test_gunicorns_default_allows_the_web_example_its_longest_stop() -> None:
    assert Config().graceful_timeout > MEMBER_S
