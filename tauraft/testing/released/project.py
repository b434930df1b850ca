"""Finds the source of modules without importing them, and decides which modules belong to a plugin's project.

The project is the plugin's own package or distribution, and every module that is not installed. Python, tauraft and
other installed packages are outside it, so that an upgrade of them is no edit.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Collection, Iterable
from importlib.machinery import PathFinder
from importlib.util import decode_source, find_spec
from pathlib import Path
from typing import Final

from tauraft.records import dataclass

SCRIPT: Final = "checked_script"  # the name of ``__main__`` in the copy
_TAURAFT: Final = ("tauraft", "tauraft_primitives", "tauraft_plugins", "tauraft_integrations")
_INSTALLED: Final = frozenset({"site-packages", "dist-packages"})


@dataclass(frozen=True, slots=True)
class Source:
    """The text of a module. A package without ``__init__.py`` has no text and no file."""

    text: str
    file: str
    is_package: bool


class Project:
    """The modules around ``homes``, which are the modules that define a state machine and its base classes."""

    def __init__(self, homes: Iterable[str]) -> None:
        self._packages = {name.partition(".")[0] for name in homes}
        self._owned: dict[str, bool] = {}
        self._distributions: dict[Path, list[set[str]]] = {}
        self._stdlib = Path(sysconfig.get_path("stdlib")).resolve()

    def source_of(self, name: str) -> Source | None:
        """Return the source of a module, or None if the module does not exist or is outside the project."""
        if not self.owns(name.partition(".")[0]):
            return None
        file, folders = _locate("__main__" if name == SCRIPT else name)
        if file.endswith(".py") and Path(file).is_file():
            return Source(decode_source(Path(file).read_bytes()), file, folders is not None)
        return None if file or folders is None else Source("", "", True)

    def owns(self, top: str) -> bool:
        """Return whether the top-level module or package ``top`` belongs to the project."""
        if top not in self._owned:
            self._owned[top] = top == SCRIPT or (top not in _TAURAFT and self._decide(top))
        return self._owned[top]

    def _decide(self, top: str) -> bool:
        file, folders = _locate(top)
        place = next(iter(folders or ()), file if file.endswith(".py") else "")
        if not place:
            return top in self._packages and folders is not None  # pytest makes up parents for a test module
        root = Path(place).parent
        if root.resolve() == self._stdlib:
            return False
        if top in self._packages:
            return True
        if root.name in _INSTALLED and not any(self._is_in(root, one) for one in self._packages):
            return False
        together = [names for names in self._distributions_in(root) if top in names]
        return any(names & self._packages for names in together) if together else root.name not in _INSTALLED

    def _is_in(self, root: Path, top: str) -> bool:
        return (root / top).is_dir() or (root / f"{top}.py").is_file()

    def _distributions_in(self, root: Path) -> list[set[str]]:
        """Return the top-level names of each distribution that is installed in ``root``."""
        if root not in self._distributions:
            records = (one.read_text("utf-8", "replace").splitlines() for one in root.glob("*.dist-info/RECORD"))
            self._distributions[root] = [
                {line.partition("/")[0].partition(".py,")[0] for line in lines} for lines in records
            ]
        return self._distributions[root]


def _locate(name: str) -> tuple[str, Collection[str] | None]:
    """Return the file of a module, which may be empty, and the folders of its submodules if it is a package."""
    if (module := sys.modules.get(name)) is not None:
        names = getattr(module, "__dict__", {})  # ``getattr`` would call a module's own ``__getattr__``
        return names.get("__file__") or "", names.get("__path__")
    parent, _, last = name.rpartition(".")
    if not parent:
        spec = find_spec(name)
    else:
        folders = _locate(parent)[1]
        spec = PathFinder.find_spec(last, list(folders)) if folders else None
        if spec is not None and not spec.has_location:
            return "", [str(Path(folder, last)) for folder in folders or ()]
    if spec is None:
        return "", None
    return (spec.origin or "") if spec.has_location else "", spec.submodule_search_locations
