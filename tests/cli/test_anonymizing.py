"""Tests the rules for what may appear in a bug report."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from tauraft.cli.anonymizing import Anonymizer
from tauraft.types import Sample

PUBLIC = "the disk of {name} needs {time} ms to make a write durable"


def test_the_same_name_always_gets_the_same_pseudonym() -> None:
    anonymous = Anonymizer(PUBLIC)
    assert [anonymous.name(name, "host") for name in ("db", "web", "db", "")] == ["host-1", "host-2", "host-1", ""]


def test_a_message_keeps_public_phrases_measurements_and_pseudonyms() -> None:
    anonymous = Anonymizer(PUBLIC)
    anonymous.name("db", "host")
    shown = anonymous.message("the disk of db, needs 31 ms to make a write durable")
    assert shown == "the disk of host-1 ... 31 ms to make a write durable"


@pytest.mark.parametrize(
    "quoted",
    [
        "/srv/acme/my data",
        "C:\\acme",
        "s3://acme/backups",
        "ada@example.com",
        "10.1.2.3",
        "4111111111111111",
        "write durable",
    ],
)
def test_a_message_loses_whatever_it_quotes(quoted: str) -> None:
    assert Anonymizer(PUBLIC).message(f"the disk of {quoted}") == "the disk of ..."


def test_a_field_that_no_rule_names_keeps_only_numbers() -> None:
    @dataclass
    class Future:
        state: str = "leader"
        count: int = 3
        folder: str = "/srv/acme"
        owners: tuple[bytes, ...] = (b"ada",)

    assert Anonymizer(PUBLIC).value(Future()) == {"state": "leader", "count": 3, "folder": "...", "owners": ["..."]}


def test_only_bundled_metrics_are_kept_and_their_names_are_replaced() -> None:
    samples = [
        Sample("acme_orders", "gauge", 1, (("state", "globex"),)),
        Sample("tauraft_queue_items", "gauge", 2, (("queue", "tauraft.salaries"), ("state", "ready"))),
    ]
    assert list(Anonymizer(PUBLIC).samples(samples)) == [
        Sample("tauraft_queue_items", "gauge", 2, (("queue", "queue-1"), ("state", "ready")))
    ]
