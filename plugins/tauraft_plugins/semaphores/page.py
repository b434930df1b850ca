"""The console page for semaphores."""

from typing import Final

from tauraft_plugins.holders_page import holders_page

PAGE: Final = holders_page("semaphores", "Semaphores", "tauraft_semaphores_holds")
