"""Whatever the manual or an example gives a node for spanning hosts also sets ``expect``.

Without it, a new cluster begins with one voter, and nodes that use discovery must guess how many hosts there are.
"""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import DOCS, PAGES, ROOT, named, snippets
from tests.examples.conftest import EXAMPLES

SPANS_HOSTS = re.compile(
    r"(?i)(?:listen|peers|discovery|libp2p) ?=|--(?:listen|peer|discovery|libp2p)\b|TAURAFT_LISTEN"
)
SETS_EXPECT = re.compile(r'(?i)expect(?: ?= ?| |, value: ")\d')


def is_unsafe(text: str) -> bool:
    return bool(SPANS_HOSTS.search(text)) and not SETS_EXPECT.search(text)


@pytest.mark.parametrize(
    "text",
    [
        'tauraft.Cluster("/raft/app", listen=["0.0.0.0:4001"], key_file="app.key", discovery=["lan"])',
        "$ tauraft up /raft/app --libp2p 0.0.0.0:4001 --peer host1:4001",
        "TAURAFT_LISTEN=0.0.0.0:4001",
    ],
)
def test_network_options_without_expect_are_recognized(text: str) -> None:
    assert is_unsafe(text)


def test_every_code_block_of_the_manual_that_spans_hosts_sets_expect() -> None:
    pages = [page for page in PAGES if page == ROOT / "README.md" or DOCS in page.parents]
    blocks = [one for page in pages for one in snippets(page, "python", "console", "toml", "ini", "yaml")]
    assert [one.where for one in blocks if is_unsafe(one.text)] == []


def test_every_example_that_spans_hosts_sets_expect() -> None:
    files = [file for file in EXAMPLES.rglob("*") if file.suffix in (".py", ".yaml", ".service")]
    assert [named(file) for file in files if is_unsafe(file.read_text(encoding="utf-8"))] == []
