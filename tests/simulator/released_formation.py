"""Loads the formation code of tauraft 0.4.0 from Git, so that a simulation can mix its nodes with current ones."""

from __future__ import annotations

import subprocess
import sys
from functools import cache
from types import ModuleType
from typing import Any, Final

from tests.released.releases import ROOT, with_current_imports

COMMIT: Final = "c158fea"
PACKAGE: Final = "tauraft_0_4_0_formation"


@cache
def released_formation() -> Any:
    """Return the old package. It uses the current code for everything outside ``tauraft.formation``."""
    package = sys.modules[PACKAGE] = ModuleType(PACKAGE)
    for name in ("genesis", "messages", "decide", "places", "driver"):  # each imports only those before it
        command = ["git", "-C", str(ROOT), "show", f"{COMMIT}:tauraft/formation/{name}.py"]
        source = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        module = sys.modules[f"{PACKAGE}.{name}"] = ModuleType(f"{PACKAGE}.{name}")
        exec(with_current_imports(source).replace("from tauraft.formation", f"from {PACKAGE}"), vars(module))
        setattr(package, name, module)
    return package
