"""Tests how the leader throttles its warnings about cron runs."""

import logging

from tauraft.server.replica.diagnostics.cron_warnings import BURST, EARN_NS, MAX_KINDS, CronWarnings
from tauraft.server.replica.diagnostics.handler_log import HandlerLog
from tauraft_primitives.cron.messages import CRON


def failure(number, error="OSError"):
    return (
        f"the run of job 'sync: {chr(97 + number % 26)}' for 2030-01-01 00:00:{number:02} UTC failed: {error}: {number}"
    )


def test_similar_warnings_are_logged_up_to_a_burst_and_then_counted():
    warnings = CronWarnings()
    logged = [text for number in range(BURST + 7) if (text := warnings.admit(failure(number), 0))]
    assert logged[:-1] == [failure(number) for number in range(BURST - 1)]
    assert "further warnings of this kind may be omitted" in logged[-1]
    assert "(7 earlier warnings" in warnings.admit(failure(0), EARN_NS)
    assert warnings.admit(failure(0), EARN_NS) is None


def test_a_flood_hides_no_other_kind_of_warning():
    warnings = CronWarnings()
    for number in range(2 * BURST):
        warnings.admit(failure(number), 0)
    for other in (failure(1, "KeyError"), "runs of 'sync' wait, because no process declares it any more"):
        assert warnings.admit(other, 0) == other


def test_a_daily_burst_is_logged_every_day():
    warnings = CronWarnings()
    for day in range(3):
        assert all(warnings.admit(failure(number), day * 86_400 * 10**9) for number in range(BURST))


def test_the_oldest_kind_is_forgotten():
    warnings = CronWarnings()
    for number in range(BURST):
        warnings.admit(failure(number), 0)
    for length in range(MAX_KINDS):
        warnings.admit("x" * length, 0)
    assert warnings.admit(failure(0), 0) == failure(0)


def test_omitted_warnings_are_logged_for_debugging_and_errors_are_never_omitted(caplog):
    caplog.set_level(logging.DEBUG, CRON)
    log = HandlerLog("/raft/app", lambda: 0)
    for severity in [logging.WARNING] * (BURST + 1) + [logging.ERROR]:
        log.write(CRON, severity, failure(0))
    assert [record.levelname for record in caplog.records[BURST - 1 :]] == ["WARNING", "DEBUG", "ERROR"]
