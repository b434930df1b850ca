"""Settings for Django's own tests of caches and tasks."""

import os

os.environ["TAURAFT_STORAGE"] = "segment"  # the suite must use the real nodes that were started for it

SECRET_KEY = "suite"
TEST_RUNNER = "tools.suites.known_runner.Runner"
TAURAFT = os.environ["SUITE_URI"]
INSTALLED_APPS = ["tauraft_integrations.django", "cache" if os.environ["SUITE"] == "django" else "django_tasks"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
