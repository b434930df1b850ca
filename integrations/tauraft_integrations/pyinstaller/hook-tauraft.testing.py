"""Adds the test kit to a frozen program that imports it, for example to run on a ``MemoryCluster``."""

from PyInstaller.utils.hooks import collect_submodules

hiddenimports = collect_submodules("tauraft.testing", lambda name: name != "tauraft.testing.pytest_plugin")
