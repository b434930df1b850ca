"""Runs Django's ``BaseCacheTests`` against ``TauraftCache``. The package ``cache`` is part of Django's test suite."""

import os

from cache.tests import BaseCacheTests, caches_setting_for_tests
from django.test import TestCase, override_settings

OURS = caches_setting_for_tests(
    exclude={"cull", "zero_cull"},  # skips the culling tests: entries expire by time, and their number is not limited
    BACKEND="tauraft_integrations.django.cache.TauraftCache",
    LOCATION=os.environ["SUITE_URI"],
)


@override_settings(CACHES=OURS)
class TauraftCacheTests(BaseCacheTests, TestCase):
    pass


# Delete the imported names, or the test runner would collect them as tests of this module.
del BaseCacheTests, caches_setting_for_tests
