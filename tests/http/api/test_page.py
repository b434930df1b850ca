"""The commands of the JSON API's pages run in a shell against `tauraft up --http`, and print what the pages show."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, snippets
from tests.http.nodes import NAMESPACE, Nodes

PAGES = ("http/json-api.md", "http/api-tokens.md")  # the second continues the examples of the first
SEPARATOR = "-- next command --"
# `jq` is rarely installed, and the page only uses it to select one field, as in `jq -r .claims[0].body`.
SELECT = """
import json, re, sys
found = json.load(sys.stdin)
for step in re.findall(r"\\w+", sys.argv[2]):
    found = found[int(step) if step.isdigit() else step]
print(found)
"""
PRELUDE = """
tauraft() { "$PYTHON" -m tauraft "$@"; }
command -v jq >/dev/null || jq() { "$PYTHON" -I -S -c "$SELECT" "$@"; }
"""


def without_ids(text: str) -> str:
    return re.sub(r'(revision":"|"id":"|^id: |"session":")\d[\w.-]*', r"\1N", text.strip(), flags=re.MULTILINE)


@pytest.mark.slow
def test_the_commands_print_what_the_page_shows(nodes: Nodes, tmp_path: Path) -> None:
    fences = [one.text for page in PAGES for one in snippets(DOCS / page, "console") if one.mark != "started"]
    steps = [step.partition("\n") for step in re.split(r"^\$ ", "".join(fences), flags=re.MULTILINE)[1:]]
    assert len(steps) > 30
    address = nodes.start("node", "--force-bootstrap")
    nodes.said(address)
    script = "".join(f"{command}\necho '{SEPARATOR}'\n" for command, _, _ in steps)
    script = script.replace("127.0.0.1:8080", address).replace("/raft/app", f"{NAMESPACE} --data-dir node")
    # The page's watch ends after a second. Stop it after its last expected line instead, so that the machine's speed
    # does not matter.
    script = re.sub(r"(?m)^(api .*)&wait=1(.*)$", r"head -n 7 <(exec 2>/dev/null; \1\2)", script)
    environment = nodes.environment | {"PYTHON": sys.executable, "SELECT": SELECT, "no_proxy": "*"}
    ran = subprocess.run(
        ["bash", "-c", PRELUDE + script], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert ran.stderr == ""
    for (command, _, shown), printed in zip(steps, ran.stdout.split(SEPARATOR)[:-1], strict=True):
        assert without_ids(printed) == without_ids(shown), command


@pytest.mark.soak
@pytest.mark.timeout(3_600)
def test_schemathesis_finds_no_server_error_and_no_response_outside_the_description() -> None:
    subprocess.run([sys.executable, "-m", "tools.fuzz_http", "--seed=1"], cwd=DOCS.parent, check=True)
