"""Decides how a fresh interpreter finds the function of a job with ``process="spawn"``, and finds it there.

A function that pickle can find by its name is pickled. That fails while a decorator runs, because the name is not bound
yet, and other decorators may later bind it to something else. If the job is declared while its module is imported, the
child therefore imports that module, and takes the function that the repeated declaration passes. In both cases it calls
exactly what the parent was given, including wrappers such as ``@cluster.lock``. Any other function is refused.

The declaration also counts if the rest of the import has given a pickled name to something else, as a loop does.
"""

from __future__ import annotations

import ast
import inspect
import io
import os
import pickle
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import resolve_name
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

from tauraft import errors

# The child imports the main module under the second name, as multiprocessing does, so that its main block does not run.
_MAIN_NAMES: Final = ("__main__", "__mp_main__")
_declared: Final[dict[tuple[str, str], Callable[..., Any]]] = {}  # in the child, by namespace and job name


@dataclass(frozen=True, slots=True)
class Reference:
    """Says where the function of ``job`` is: in ``pickled``, or else in a declaration that ``module`` makes."""

    job: tuple[str, str]
    script: tuple[str, str | None, str] | None = (
        None  # the main module's file, package and name, if the function needs it
    )
    module: str = ""
    pickled: bytes = b""
    first: str = ""  # the module to import first, if the function's module is part of an import cycle

    def unless_renamed(self, function: Callable[..., Any]) -> Reference:
        """Return a reference that needs the declaration, if the same ``def`` has since bound its name to another function."""
        module = getattr(function, "__module__", "")
        named = getattr(sys.modules.get(module), getattr(function, "__qualname__", ""), function)
        ours, theirs = inspect.unwrap(function), inspect.unwrap(named)
        is_sibling = theirs is not ours and getattr(theirs, "__code__", None) is getattr(ours, "__code__", ours)
        return replace(self, module=module, pickled=b"") if self.pickled and is_sibling else self

    def load(self) -> Callable[..., Any]:
        """Import and return the function. Call this in the child."""
        if self.script is not None:
            _import_script(*self.script)
        if self.first:
            import_module(self.first)
        if self.pickled:
            try:
                function: Callable[..., Any] = pickle.loads(self.pickled)
            except AttributeError:  # the name has been deleted, or an import has failed
                if self.job not in _declared or _declared[self.job].__module__ not in sys.modules:
                    raise
                return _declared[self.job]
            return function if self.job not in _declared or _has_its_names(_declared[self.job]) else _declared[self.job]
        import_module(self.module)
        if self.job not in _declared:
            raise ImportError(
                f"importing {self.module} in a new process did not declare job {self.job[1]!r}; declare the job "
                "unconditionally, or restart the application if its code has changed"
            )
        return _declared[self.job]


def note_declaration(job: tuple[str, str], function: Callable[..., Any]) -> None:
    """Remember a function that is declared in the child, for ``Reference.load``."""
    _declared[job] = function


def reference_to(job: tuple[str, str], function: Callable[..., Any], caller: FrameType) -> Reference:
    """Return how to find ``function``, which the frame ``caller`` declares. Raise ``InvalidArgument`` if there is no way."""
    try:
        try:
            return replace(_by_name(job, function), first=_start_of_cycle(getattr(function, "__module__", ""), caller))
        except _NotImportable:
            if (frame := _importing_frame(function, caller)) is None:
                raise
            module = frame.f_globals.get("__name__", "")
            return Reference(job, _check_module(module, frame.f_lineno), module, first=_start_of_cycle(module, caller))
    except _NotImportable as why:
        raise errors.InvalidArgument(
            f'job {job[1]!r} has process="spawn", but a new process cannot import its function: {why}', option="process"
        ) from None


class _NotImportable(Exception):
    """Says why a function cannot be imported, and what to do."""


def _by_name(job: tuple[str, str], function: Callable[..., Any]) -> Reference:
    named: list[Any] = []

    class Pickler(pickle.Pickler):
        def reducer_override(self, value: object) -> Any:
            if isinstance(value, FunctionType | type) or hasattr(value, "__wrapped__"):
                named.append(value)
            return NotImplemented

    file = io.BytesIO()
    try:
        Pickler(file).dump(function)
    except Exception as error:
        raise _NotImportable(f"{error}. Define and decorate it with `def` at the top level of a module") from None
    scripts = [_check_module(one.__module__, _first_line(one)) for one in named]
    return Reference(job, next(filter(None, scripts), None), pickled=file.getvalue())


def _has_its_names(function: Callable[..., Any]) -> bool:
    try:
        pickle.dumps(function)
    except Exception:
        return False
    return True


def _first_line(named: Any) -> int:
    return getattr(getattr(inspect.unwrap(named), "__code__", None), "co_firstlineno", 0)


def _importing_frame(function: Callable[..., Any], caller: FrameType) -> FrameType | None:
    """Return the frame of the module whose import declares ``function``, directly or through a helper, or None."""
    name = getattr(function, "__qualname__", "<unnamed>")
    if "<lambda>" in name:
        return None
    frame: FrameType | None = caller
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None or frame is caller:
        return frame
    return frame if "<" not in name and function.__module__ == frame.f_globals.get("__name__") else None


def _start_of_cycle(module: str, caller: FrameType) -> str:
    """Return the outermost module that is importing ``module`` and that ``module`` imports in turn, or else "".

    A cycle may work only when it is entered there. The child imports that module anyway, so only the order changes.
    """
    start, needed = module, {module}
    for frame, _ in traceback.walk_stack(caller):
        name = frame.f_globals.get("__name__", "")
        if frame.f_code.co_name == "<module>" and name in needed and name not in _MAIN_NAMES:
            start = name
            needed.update(_unconditional_imports(frame))
    return "" if start == module else start


def _unconditional_imports(frame: FrameType) -> Iterator[str]:
    """Yield the full names that the module of ``frame`` imports at its top level, if its source is available."""
    with suppress(ImportError, OSError, SyntaxError, ValueError):
        for node in ast.parse(Path(frame.f_code.co_filename).read_bytes()).body:
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                base = resolve_name("." * node.level + (node.module or ""), frame.f_globals.get("__package__"))
                yield base
                yield from (f"{base}.{alias.name}" for alias in node.names)


def _check_module(name: str, line: int) -> tuple[str, str | None, str] | None:
    """Check that an import of the module ``name`` reaches ``line``. Return ``Reference.script`` if it is the script."""
    if name not in _MAIN_NAMES:
        if not any(
            finder.find_spec(name.partition(".")[0], None) for finder in sys.meta_path if hasattr(finder, "find_spec")
        ):
            raise _NotImportable(f"the module {name!r} is not on sys.path. Move the function to a module that is")
        return None
    main = sys.modules[name]
    try:
        path = os.path.abspath(main.__file__ or "")
        tree = ast.parse(Path(path).read_bytes())
    except AttributeError, OSError, SyntaxError, ValueError:
        why = "the main program has no source file. Move the function to a module"
        if getattr(sys, "frozen", False):
            why = "a frozen program has no Python interpreter to start. Remove that option"
        raise _NotImportable(why) from None
    guards = [node for node in ast.walk(tree) if isinstance(node, ast.If) and "__name__" in ast.unparse(node.test)]
    if not guards:
        raise _NotImportable(
            f'importing {path} would run the whole program again. Start the program under `if __name__ == "__main__":`'
        )
    for guard in guards:
        is_main_block = ast.unparse(guard.test) in ("__name__ == '__main__'", "'__main__' == __name__")
        if is_main_block and guard.lineno <= line <= (guard.body[-1].end_lineno or 0):
            raise _NotImportable('it is created under `if __name__ == "__main__":`. Move it above that block')
    # A process pool imports the main module by its name, or else by its file, which breaks relative imports. It skips
    # a package's ``__main__`` that has a name, and then lacks its functions.
    full_name = getattr(main.__spec__, "name", "")
    is_relative = any(isinstance(node, ast.ImportFrom) and node.level for node in ast.walk(tree))
    needs_file = full_name.endswith("__main__") and not is_relative
    return path, getattr(main.__spec__, "parent", None), "" if needs_file else full_name


def _import_script(path: str, package: str | None, name: str = "") -> None:
    main = ModuleType(_MAIN_NAMES[1])
    main.__file__, main.__package__ = path, package
    main.__spec__ = ModuleSpec(name, None, origin=path) if name else None
    sys.modules.update(dict.fromkeys(_MAIN_NAMES, main))
    exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(main))
