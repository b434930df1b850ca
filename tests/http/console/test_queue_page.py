"""Tests how the console's page of a queue names the processes that have claimed its items."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

import tauraft
import tauraft.http
from tests.http.console.visitors import Visitor

pytestmark = pytest.mark.slow


class HidesSessions:
    @tauraft.hookimpl
    def tauraft_authorize(self, action: str) -> bool:
        return not action.endswith("/ListSessions")


@pytest.mark.parametrize("plugins", [[], [HidesSessions()]], ids=["allowed", "refused"])
def test_a_claim_shows_the_label_of_its_session_if_sessions_may_be_listed(
    plugins: list[object], tmp_path: Path
) -> None:
    with (
        tauraft.Cluster("/raft/claims", data_dir=tmp_path, discovery=[], expect=1, plugins=plugins) as cluster,
        tauraft.Client("/raft/claims", data_dir=tmp_path, label="mailer") as labelled,
        tauraft.Client("/raft/claims", data_dir=tmp_path, label="") as plain,
        tauraft.http.serve(cluster, "127.0.0.1:0") as server,
    ):
        claims = []
        for worker in (labelled, plain):
            worker.queue("mail").put(b"")
            claims.append(worker.queue("mail").claim())
        page = Visitor(server.address, cluster).see("queues", name="mail")
        first, second = labelled.session.id, plain.session.id
        for claim in claims:
            claim.ack()
    process = f"{socket.gethostname()} pid {os.getpid()}"
    if plugins:
        assert f">session {first}<" in page and f">session {second}<" in page
    else:
        assert f">mailer@{process} (session {first})<" in page and f">session {second}@{process}<" in page
