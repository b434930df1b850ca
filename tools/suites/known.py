"""Lists the third-party test suites, and the tests in each that do not apply to tauraft or depend on timing."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

REPEATS: Final = 4  # how often a test in ``timing_dependent`` may be run again
TIMEOUT_S: Final = 60
PYTEST: Final = (
    "pytest", "-q", "-rsfE", "--disable-warnings", "-p", "no:cacheprovider", "-p", "tools.suites.known_plugin", "--timeout", str(TIMEOUT_S), "-c", "/dev/null",
)  # fmt: skip
DJANGO_TEST: Final = ("django", "test", "--settings", "tools.suites.django_settings")
NOT_OF_DUMMIES: Final = MappingProxyType(
    {
        r"Dummy.*test_refresh_result": "it changes the result in the backend's memory",
        r"Immediate.*test_cannot_(get|refresh)_result": "results can be asked for",
        r"Immediate.*test_cannot_pass_run_after": "tasks can wait for their time",
    }
)
TIMED_CACHE_TESTS: Final = MappingProxyType(
    {
        r"CacheTests\.test_touch$": "it must touch an entry within the entry's lifetime of 1 s",
        r"CacheTests\.test_forever_timeout$": "it must touch an entry within the entry's lifetime of 1 s",
    }
)


@dataclass(frozen=True, slots=True)
class Suite:
    """Describes how to install and run one library's tests.

    - ``folders`` are the test folders in the source distribution. If it is empty, the tests are part of the wheel.
    - ``source`` names the distribution that has the tests, if that is not the library itself.
    - ``left_out`` maps a regular expression for test ids to the reason for skipping those tests.
    - ``timing_dependent`` does the same for tests that a correct server fails if the machine is slow at the wrong
      moment. Those tests are repeated if they fail. The reason names the test's deadline or race.
    """

    library: str
    version: str
    command: tuple[str, ...]
    needs: tuple[str, ...] = ()
    folders: tuple[str, ...] = ()
    source: str = ""
    left_out: Mapping[str, str] = field(default_factory=dict)
    timing_dependent: Mapping[str, str] = field(default_factory=dict)


def reasons_by_test(patterns: Mapping[str, str], test_ids: Sequence[str], *, is_whole_suite: bool) -> dict[str, str]:
    """Return the reason for each test that one of ``patterns`` matches.

    Raises ``LookupError`` if a pattern matches no test of the whole suite.
    """
    reasons: dict[str, str] = {}
    for pattern, reason in patterns.items():
        found = [test_id for test_id in test_ids if re.search(pattern, test_id)]
        if is_whole_suite and not found:
            raise LookupError(f"{pattern!r} in tools/suites/known.py matches no test; correct or remove it")
        reasons |= dict.fromkeys(found, reason)
    return reasons


SUITES: Final[Mapping[str, Suite]] = MappingProxyType(
    {
        "limits": Suite(
            "limits",
            "5.8.0",
            (
                *PYTEST, "--rootdir", ".", "-p", "tools.suites.limits_plugin",
                "tests/test_storage.py", "tests/test_strategy.py", "tests/integration/test_concurrency.py",
            ),
            ("pytest-asyncio", "pytest-lazy-fixtures", "pymongo", "pymemcache", "redis", "valkey"),
            folders=("tests",),
            left_out={"TestAsyncConcurrency": "there is no async storage yet"},
            # These are real times, which include the slow motion of ``limits_plugin``.
            timing_dependent={
                r"::test_sliding_window_counter_previous_window\[": "three hits and a read must take less than 0.2 s",
                r"::test_sliding_window_counter_total_reset\[": "a read must take less than 10 ms",
                r"::test_moving_window_multiple_cost\[": "six calls must fit into the last 0.8 s of a window",
                r"::test_expiry_incr\[": "it reads 0.1 s after an expiry, and the time of a read may lag by as much",
                r"::test_moving_window_stats\[": "five calls must take less than 0.58 s",
                r"TestMovingWindow::test_moving_window\[": "six hits must fit into the last 0.8 s of a window",
                r"Window::test_(fixed_window|sliding_window_counter|moving_window_huge_cost)\[": "its last calls must take less than 1 s",
            },
        ),
        "celery": Suite(
            "celery",
            "5.7.0",
            (*PYTEST, "--rootdir", ".", "-p", "tools.suites.celery_plugin", "-o", "python_classes=test_*", "t/unit/app/test_beat.py"),
            ("pytest-subtests", "pytest-click", "pytest-order", "freezegun", "ephem"),
            folders=("t",),
            left_out={r"test_Service\.test_start$|test_Service::test_start$": "it asks for Celery's own scheduler"},
            timing_dependent={"::test_tick_survives_entry_failing_in_populate_heap$": "two writes must take less than 1 s"},
        ),
        "django": Suite(
            "django",
            "6.1.4",
            (*DJANGO_TEST, "tools.suites.django_suite", "tools.suites.django_tasks_suite"),
            folders=("tests/cache", "tests/tasks"),
            left_out=NOT_OF_DUMMIES,
            timing_dependent=TIMED_CACHE_TESTS,
        ),
        # This package provides tasks for Django 5.2. Its source distribution has no tests, so Django's are used.
        "django-tasks": Suite(
            "django-tasks",
            "0.12.0",
            (*DJANGO_TEST, "tools.suites.django_tasks_suite"),
            ("django==5.2.20",),
            source="django==6.1.4",
            folders=("tests/tasks",),
            left_out={
                **NOT_OF_DUMMIES,
                r"test_(un)?pickle_": "tasks of this package cannot be pickled",
                r"test_validate_disallowed_async_task|test_run_after_in_decorator": "this package says it in other words",
            },
        ),
        "kazoo": Suite(
            "kazoo",
            "2.11.0",
            (
                *PYTEST, "--rootdir", ".", "-p", "tools.suites.kazoo_plugin",
                *(
                    f"tests/test_{name}.py"
                    for name in (
                        "barrier", "cache", "client", "counter", "election", "lease", "lock", "partitioner", "party",
                        "queue", "watchers",
                    )
                ),
            ),
            ("objgraph", "pyjks", "pyOpenSSL"),
            folders=("kazoo/tests",),
            left_out={
                **dict.fromkeys(
                    (
                        "TestClientConstructor::test_chroot", "hostname",
                        "TestClientConstructor::test_connection_timeout", "test_ordered_host_selection",
                        "test_update_host_list", "test_request_queuing",
                    ),
                    "about the hosts of ZooKeeper's servers; the address of a cluster is another",
                ),
                **dict.fromkeys(
                    ("TestAuthentication", "acl_duplicate", "incompatible_acls", "_acls$", "_acls_empty", "_acls_no_node", "default_acl"),
                    "nodes have no access lists: the cluster's keys say who may use it",
                ),
                "TestSSLClient": "connections are encrypted by libp2p",
                "TestReconfig": "members are changed by `tauraft member`",
                "test_create_large_value": "refused by ZooKeeper from 1 MiB on, here from 7 MiB on",
            },
            timing_dependent={
                "KazooPartitionerTests::test_(party_of_two|party_expansion|connection_loss)$": "a watch must fire within 0.1 s",
                "KazooPartitionerTests::test_more_members_than_set_items$": "the second member must join within 0.2 s",
                "KazooLockingQueueTests::test_concurrent_execution$": "an item must be put and taken within 0.1 s",
                "KazooPatientChildrenWatcherTests::test_watch_iterations$": "a write must be noticed within 0.4 s",
                "KazooChildrenWatcherTests::test_child_watch_session_loss$": "its write races with the recipe's read after reconnecting",
                **dict.fromkeys(
                    (
                        "TestClient::test_exists_watch$", "TestClient::test_exists_watcher_exception$",
                        "KazooPatientChildrenWatcherTests::test_watch$", "::test_no_such_node_for_children_watch$",
                    ),
                    "a watch must fire within 1 s",
                ),
            },
        ),
        "tooz": Suite(
            "tooz",
            "9.2.0",
            (*PYTEST, "-p", "tools.suites.tooz_plugin", "--pyargs", "tooz.tests.test_coordination", "tooz.tests.test_partitioner"),
            ("testtools", "fixtures", "etcd3gw", "redis", "pymemcache", "sysv_ipc"),
            left_out={
                "test_watch_join_group_booted_out": "a coordinator cannot remove another from a group (docs/integrations/tooz.md)"
            },
        ),
    }
)  # fmt: skip
