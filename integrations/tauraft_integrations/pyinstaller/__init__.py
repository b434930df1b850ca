"""Tells PyInstaller what a frozen program needs of tauraft. PyInstaller calls ``hook_dirs`` through an entry point.

PyInstaller follows ``import`` statements, so it sees neither the modules that tauraft imports by name nor the files that
it reads. Each ``hook-*.py`` file in this folder lists them for the module in its name.
"""

from __future__ import annotations

import os


def hook_dirs() -> list[str]:
    return [os.path.dirname(__file__)]
