"""Semaphores in the console."""

from typing import Final

from tauraft_plugins.holders_page import holders_page

PAGE: Final = holders_page("semaphores", "Semaphores", "tauraft_semaphores_holds")
