"""Tests that the workflow and the issue template in ``.github`` agree with the rest of the project."""

from __future__ import annotations

import re

import yaml

from tests.docs.command_lines import why_wrong
from tests.docs.pages import ROOT


def test_the_workflow_runs_on_the_supported_python() -> None:
    (job,) = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text("utf-8"))["jobs"].values()
    (file,) = (step["with"]["python-version-file"] for step in job["steps"] if "setup-python" in step.get("uses", ""))
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text("utf-8"))
    assert (ROOT / file).read_text("utf-8").split() == supported


def test_the_issue_template_asks_for_a_command_that_exists() -> None:
    (command,) = re.findall(r"`tauraft (-n .+?)`", (ROOT / ".github/ISSUE_TEMPLATE/bug_report.md").read_text("utf-8"))
    assert why_wrong(command) is None
