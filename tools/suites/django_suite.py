"""Runs Django's ``BaseCacheTests`` against ``TauraftCache``. The package ``cache`` is part of Django's test suite."""

import os
from inspect import unwrap

from cache.tests import BaseCacheTests, caches_setting_for_tests
from django.test import TestCase, override_settings

OURS = caches_setting_for_tests(
    exclude={"cull", "zero_cull"},  # skips the culling tests: the cache evicts by size, not by the number of entries
    BACKEND="tauraft_integrations.django.cache.TauraftCache",
    LOCATION=os.environ["SUITE_URI"],
)


@override_settings(CACHES=OURS)
class TauraftCacheTests(BaseCacheTests, TestCase):
    # Django repeats these two tests silently. Remove its decorator, so that ``known.py`` decides what is repeated.
    test_touch = unwrap(BaseCacheTests.test_touch)
    test_forever_timeout = unwrap(BaseCacheTests.test_forever_timeout)


# Delete the imported names, or the test runner would collect them as tests of this module.
del BaseCacheTests, caches_setting_for_tests
