"""Tests how `tauraft doctor` handles urgent findings and plugin checks that hang."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from tauraft.cli.commands import doctor
from tauraft.errors import Unavailable
from tauraft.types import Examination, Finding


@pytest.mark.parametrize(("answers", "is_urgent"), [([True, False], False), ([True, True], True), ([False], False)])
def test_doctor_confirms_an_urgent_finding_with_a_second_check(
    answers: list[bool], is_urgent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Members need a few seconds to reconnect after the cluster key changes.

    A single check in that time would report a healthy member as lost, and advise removing it.
    """
    monkeypatch.setattr(doctor, "AGAIN_S", 0)

    class Client:
        def examine(self) -> Examination:
            return Examination((), (Finding(answers.pop(0), "x does not answer", ""),))

    client: Any = Client()
    assert doctor._examined(client).findings[0].is_urgent == is_urgent
    assert not answers


def test_a_plugin_check_that_hangs_becomes_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "PLUGIN_TIMEOUT_S", 0.01)
    has_ended = threading.Event()

    class Client:
        def browse(self, *arguments: object, **options: object) -> None:
            has_ended.wait()
            raise Unavailable

        query = browse

    client: Any = Client()
    try:
        findings = doctor._plugin_findings(client)
    finally:
        has_ended.set()
    assert findings and all("did not finish" in finding.text for finding in findings)
