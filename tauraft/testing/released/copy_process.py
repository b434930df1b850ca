"""Runs the copy of a version's code in a child process, because its modules have the same names as the current ones.

The child uses the same Python and the same tauraft as the test. It cannot import the project's current modules, so an
edit never reaches the copy. Requests and replies are pickles of plain values, on its standard input and output.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import reduce
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from random import Random
from typing import IO, Any, Final, NamedTuple

from tauraft import errors
from tauraft.fsm import FSM
from tauraft.fsm.codecs.codec import message_schema
from tauraft.fsm.declarations.attributes import declared_migrations
from tauraft.server.state_machine import Registry
from tauraft.testing.fsm_player import Send, Step, Upgrade
from tauraft.testing.released.observer import Declarations, Endless, Note, Notes, Observer, Tracer
from tauraft.testing.released.project import Project
from tauraft.testing.released.record import Record
from tauraft.testing.released.values import EdgeGenerator, Literals

MESSAGES_PER_CLASS: Final = 200


class CannotRun(Exception):
    """The copy could not be imported, or its process has ended."""


class Played(NamedTuple):
    """What the copy did. The lists end early if a step was invalid or did not end."""

    notes: list[Notes]
    costs: list[int]
    wanted: set[str]


class Copy:
    """The test's side of a child process that has imported a ``Record``."""

    def __init__(self, child: subprocess.Popen[bytes], log: IO[bytes]) -> None:
        self._child, self._log = child, log

    def declarations(self) -> tuple[Declarations, list[int]]:
        """Return the declarations of the version, and the earlier versions that the copy contains."""
        result: tuple[Declarations, list[int]] = self._ask("declarations")
        return result

    def messages(self, literals: Literals) -> list[tuple[str, bytes]]:
        """Return messages that a caller with the copy can send, each as text and in encoded form."""
        result: list[tuple[str, bytes]] = self._ask("messages", literals)
        return result

    def play(self, first: int, bundled: Sequence[type[FSM]], steps: Sequence[Step], registry: Registry) -> Played:
        """Play steps, beginning with the version ``first``. ``registry`` encodes their messages."""
        plain = [
            (one.session, registry.encode(one.message)) if isinstance(one, Send) else
            None if isinstance(one, Upgrade) else one
            for one in steps
        ]  # fmt: skip
        result: Played = self._ask("play", first, tuple(bundled), plain)
        return result

    def _ask(self, *request: Any) -> Any:
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        with suppress(OSError):  # If the child has ended, it may still have replied with the cause.
            pickle.dump(request, self._child.stdin)
            self._child.stdin.flush()
        try:
            error, result = pickle.load(self._child.stdout)
        except (EOFError, pickle.UnpicklingError):
            status = self._child.wait()
            self._log.seek(0)
            error, result = f"its process ended with status {status}. {self._log.read()[-500:].decode('latin-1')}", None
        if error:
            raise CannotRun(error.strip())
        return result


@contextmanager
def running(record: Record) -> Iterator[Copy]:
    """Start a process for ``record``, and end it afterwards."""
    with tempfile.TemporaryDirectory() as root, tempfile.TemporaryFile() as log:
        for path, text in record.files.items():
            Path(root, path).parent.mkdir(parents=True, exist_ok=True)
            Path(root, path).write_text(text, "utf-8")
        start = f"from {__name__} import main; main()"
        command = [sys.executable, "-B", "-P", "-c", start, root, *record.classes]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=environment)
        try:
            yield Copy(child, log)
        finally:
            child.kill()
            with suppress(OSError), child:  # closes the pipes, and waits
                pass


class _Finder:
    """Imports the project's modules from the copy, or not at all."""

    def __init__(self, root: str, homes: Sequence[str]) -> None:
        self._root, self._project, self._is_deciding = root, Project(homes), False

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if "." in name or self._is_deciding:
            return None
        if os.path.isdir(os.path.join(self._root, name)) or os.path.isfile(os.path.join(self._root, f"{name}.py")):
            return PathFinder.find_spec(name, [self._root])
        self._is_deciding = True  # The project looks for the module with the other finders.
        try:
            if self._project.owns(name):
                raise ModuleNotFoundError(f"{name} is not in the copy; import it with an import statement", name=name)
        finally:
            self._is_deciding = False
        return None


class _Server:
    """The child's side. Its public methods are those of ``Copy``."""

    def __init__(self, root: str, classes: Sequence[str]) -> None:
        places = [one.split(":") for one in classes]
        sys.meta_path.insert(0, _Finder(root, [module for module, _ in places]))
        loaded: list[Any] = [reduce(getattr, name.split("."), import_module(home)) for home, name in places]
        self._fsm: type[FSM] = loaded[0]
        self._versions: dict[int, Any] = {one.version: one for one in [*earlier_versions(self._fsm), *loaded]}
        self._tracer = Tracer([str(one) for one in Path(root).rglob("*.py")], is_fine=False)
        self._registries: dict[object, Registry] = {}

    def declarations(self) -> tuple[Declarations, list[int]]:
        return Declarations.of(self._fsm), [one for one in self._versions if one != self._fsm.version]

    def messages(self, literals: Literals) -> list[tuple[str, bytes]]:
        random, registry, found = Random(0), Registry([self._fsm]), {}
        for kind in self._fsm.messages() * MESSAGES_PER_CLASS:
            recipe = EdgeGenerator(random, {}, literals.choose(random), {}, None, 0).draw(message_schema(kind))
            with suppress(Exception, Endless), self._tracer.tracing():  # The class may refuse these values.
                payload = registry.encode(message := recipe({}))
                if registry.encode(registry.decode(payload)) == payload:
                    found[payload] = str(message)
        return [(text, payload) for payload, text in found.items()]

    def play(self, first: int, bundled: tuple[type[FSM], ...], steps: Sequence[Any]) -> Played:
        if (first, bundled) not in self._registries:
            self._registries[first, bundled] = Registry([self._versions[first], self._fsm, *bundled])
        registry = self._registries[first, bundled]
        observer = Observer(registry, self._versions[first], later_of(registry, self._fsm), self._tracer)
        with suppress(Endless):
            for step in steps:
                try:
                    if isinstance(step, tuple):
                        step = Send(step[0], registry.decode(step[1]))
                except errors.InvalidCommand as error:
                    observer.notes.append({"the answer": Note("", f"the message is invalid: {error}")})
                    observer.costs.append(0)
                    break
                observer.play(Upgrade(self._fsm) if step is None else step)
        return Played(observer.notes, observer.costs, observer.player.wanted)


def earlier_versions(fsm: type[FSM]) -> list[type[FSM]]:
    """Return the versions that ``fsm`` migrates from or inherits from."""
    found = [*fsm.__mro__, *(one.previous for one in declared_migrations(fsm))]
    return [one for one in found if issubclass(one, FSM) and one is not FSM and one.version < fsm.version]


def later_of(registry: Registry, fsm: type[FSM]) -> set[str]:
    """Return the plugins that wait for an ``Install``, which are all but ``fsm`` and those that it reads."""
    needed = [fsm]
    for one in needed:
        needed += [read for read in one.reads if read not in needed]
    return {name for name, _, _ in registry.supported()} - {one.fsm_name for one in needed}


def main() -> None:
    requests, replies = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # A module may print.
    root, server = sys.argv[1], None
    while requests.peek(1):
        name, *arguments = pickle.load(requests)
        try:
            server = server or _Server(root, sys.argv[2:])
            reply = "", getattr(server, name)(*arguments)
        except BaseException as error:
            frames = [one for one in traceback.extract_tb(error.__traceback__) if one.filename.startswith(root)]
            where = f"\n  in {frames[-1].filename}: {frames[-1].line}" if frames else ""
            reply = f"{type(error).__name__}: {error}{where}".replace(root + os.sep, ""), None
        pickle.dump(reply, replies)
        replies.flush()
