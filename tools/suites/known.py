"""Lists the third-party test suites, and the tests in each that do not apply to tauraft."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

# Many of these tests check timings of a few milliseconds and assume a quiet machine, so a failed test is rerun up to
# twice.
PYTEST: Final = (
    "pytest", "-q", "-rsR", "--reruns", "2", "-p", "no:cacheprovider", "-p", "tools.suites.leaving_out", "--timeout", "60", "-c", "/dev/null",
)  # fmt: skip
DJANGO_TEST: Final = ("django", "test", "--settings", "tools.suites.django_settings")
NOT_OF_DUMMIES: Final = MappingProxyType(
    {
        r"Dummy.*test_refresh_result": "it changes the result in the backend's memory",
        r"Immediate.*test_cannot_(get|refresh)_result": "results can be asked for",
        r"Immediate.*test_cannot_pass_run_after": "tasks can wait for their time",
    }
)


@dataclass(frozen=True, slots=True)
class Suite:
    """Describes how to install and run one library's tests.

    - ``folders`` are the test folders in the source distribution. If it is empty, the tests are part of the wheel.
    - ``source`` names the distribution that has the tests, if that is not the library itself.
    - ``left_out`` maps a regular expression for test ids to the reason for skipping those tests.
    """

    library: str
    version: str
    command: tuple[str, ...]
    needs: tuple[str, ...] = ()
    folders: tuple[str, ...] = ()
    source: str = ""
    left_out: Mapping[str, str] = field(default_factory=dict)


SUITES: Final[Mapping[str, Suite]] = MappingProxyType(
    {
        "limits": Suite(
            "limits",
            "5.8.0",
            (
                *PYTEST, "--rootdir", ".", "-p", "tools.suites.limits_plugin",
                "tests/test_storage.py", "tests/test_strategy.py", "tests/integration/test_concurrency.py",
            ),
            ("flaky", "pytest-asyncio", "pytest-lazy-fixtures", "pymongo", "pymemcache", "redis", "valkey"),
            folders=("tests",),
            left_out={"TestAsyncConcurrency": "there is no async storage yet"},
        ),
        "celery": Suite(
            "celery",
            "5.7.0",
            (*PYTEST, "--rootdir", ".", "-p", "tools.suites.celery_plugin", "-o", "python_classes=test_*", "t/unit/app/test_beat.py"),
            ("pytest-subtests", "pytest-click", "pytest-order", "freezegun", "ephem"),
            folders=("t",),
            left_out={r"test_Service\.test_start$|test_Service::test_start$": "it asks for Celery's own scheduler"},
        ),
        # Django has built-in tasks from version 6.0, which needs Python 3.12.
        "django": Suite("django", "5.2.20", (*DJANGO_TEST, "tools.suites.django_suite"), folders=("tests/cache",))
        if sys.version_info < (3, 12)
        else Suite(
            "django",
            "6.1.4",
            (*DJANGO_TEST, "tools.suites.django_suite", "tools.suites.django_tasks_suite"),
            folders=("tests/cache", "tests/tasks"),
            left_out=NOT_OF_DUMMIES,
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
        ),
        "tooz": Suite(
            "tooz",
            "9.2.0",
            (*PYTEST, "--pyargs", "tooz.tests.test_coordination", "tooz.tests.test_partitioner"),
            ("testtools", "fixtures", "etcd3gw", "redis", "pymemcache", "sysv_ipc"),
            left_out={
                "test_watch_join_group_booted_out": "a coordinator cannot remove another from a group (docs/integrations/tooz.md)"
            },
        ),
    }
)  # fmt: skip
