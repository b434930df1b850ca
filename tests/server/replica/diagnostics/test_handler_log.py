"""Tests which messages of handlers are throttled."""

import logging

from tauraft.server.replica.diagnostics.handler_log import MAX_MESSAGES, PERIOD_NS, HandlerLog
from tauraft_primitives.queues.messages import QUEUES


def test_the_queues_log_a_limited_number_of_messages_in_each_period(caplog):
    now_ns = 0
    log = HandlerLog("/raft/app", lambda: now_ns)
    for periods in (1, 2):
        for number in range(2 * MAX_MESSAGES):
            log.write(QUEUES, logging.WARNING, f"item {number}")
        assert len(caplog.messages) == periods * MAX_MESSAGES
        assert "further warnings" in caplog.messages[-1]
        now_ns += PERIOD_NS


def test_other_plugins_log_every_message(caplog):
    log = HandlerLog("/raft/app", lambda: 0)
    for _ in range(2):
        log.write("acme.tickets", logging.WARNING, "sold out")
    assert caplog.messages == ["/raft/app: sold out"] * 2
