"""The console page for read-write locks."""

from typing import Final

from tauraft_plugins.holders_page import holders_page

PAGE: Final = holders_page("rwlocks", "Read-write locks", "tauraft_rwlocks_holds")
