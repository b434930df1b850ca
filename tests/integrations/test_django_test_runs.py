"""Tests that Django's tests stay out of the development cluster, however they are run and however they reach it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tauraft

pytestmark = pytest.mark.slow

SETTINGS = """
import os
SECRET_KEY, INSTALLED_APPS = "x", ["shop.Config"]
BACKEND = "tauraft_integrations.django.cache.TauraftCache"
CACHES = {
    "default": {"BACKEND": BACKEND, "LOCATION": "tauraft:///shop?data_dir=data"},
    "client": {"BACKEND": BACKEND, "LOCATION": f"tauraft://{os.environ['NODE']}/shop"},
}
"""
SHOP = """
import os, tauraft
from django.apps import AppConfig
from django.core.cache import cache
cluster, node = tauraft.Cluster("/raft/shop", data_dir="data"), tauraft.Node(data_dir="data")

class Config(AppConfig):
    name, path = "shop", "."

    def ready(self):
        cache.set("ready", 1) if "READY_WRITES" in os.environ else cache.get("ready")
"""
TESTS = """
import os, tauraft
from django.core.cache import caches
from django.test import SimpleTestCase
from shop import cluster, node

class Test(SimpleTestCase):
    def test_caches(self):
        for name in "default", "client":
            caches[name].set("test", 1)

    def test_own_objects(self):
        self.enterContext(cluster).kv.put("test", "1")
        self.enterContext(self.enterContext(node).cluster("/raft/shop")).kv.put("test", "1")

    def test_own_client(self):
        with self.assertRaisesMessage(tauraft.InvalidOption, "cannot start in Django's tests"):
            tauraft.Client("/raft/shop", os.environ["NODE"]).start()
"""
OWN_SCRIPT = "import django; django.setup(); from django.core.management import call_command; call_command('test')"
SHELL = (
    "from django.test.utils import setup_test_environment; setup_test_environment(); "
    "from django.core.cache import cache; cache.set('shell', 1)"
)


@pytest.fixture
def development(tmp_path: Path) -> Iterator[tauraft.Cluster]:
    for name, text in (("settings.py", SETTINGS), ("shop.py", SHOP), ("test_shop.py", TESTS)):
        (tmp_path / name).write_text(text)
    with tauraft.Cluster("/raft/shop", data_dir=tmp_path / "data", expect=1) as cluster:
        yield cluster


def run(folder: Path, cluster: tauraft.Cluster, *arguments: str, **variables: str) -> str:
    node = f"127.0.0.1:{cluster.addresses[0].split('/')[4]}"
    ended = subprocess.run(
        [sys.executable, *arguments], env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "NODE": node} | variables,
        cwd=folder, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert ended.returncode == 0, ended.stderr
    return ended.stderr


def test_the_test_command_writes_nothing_even_in_ready(tmp_path: Path, development: tauraft.Cluster) -> None:
    log = run(tmp_path, development, "-m", "django", "test", READY_WRITES="1")
    assert "Ran 3 tests" in log and "data_dir= is ignored" in log
    assert development.kv.count() == 0


def test_tests_that_a_script_of_the_project_runs_write_nothing(tmp_path: Path, development: tauraft.Cluster) -> None:
    assert "Ran 3 tests" in run(tmp_path, development, "-c", OWN_SCRIPT)
    assert development.kv.count() == 0


def test_tests_can_ask_for_real_nodes(tmp_path: Path, development: tauraft.Cluster) -> None:
    run(tmp_path, development, "-m", "django", "test", "-k", "objects", TAURAFT_STORAGE="segment")
    assert development.kv.get("test") is not None


def test_a_shell_with_the_test_environment_uses_the_cluster(tmp_path: Path, development: tauraft.Cluster) -> None:
    run(tmp_path, development, "-m", "django", "shell", "-c", SHELL)
    assert development.kv.count() > 0
