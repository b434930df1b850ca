"""Decides whether a version's code still matches its file, and whether the file may be written."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

from tauraft.fsm import FSM
from tauraft.testing.fsm_player import PlayScenario
from tauraft.testing.fsm_rules import FSMViolation
from tauraft.testing.fsm_values import Samples
from tauraft.testing.hash_order import must_be_at_top_level
from tauraft.testing.released.copy_process import CannotRun, earlier_versions, running
from tauraft.testing.released.project import SCRIPT, Project
from tauraft.testing.released.record import Damaged, Record
from tauraft.testing.released.search import Different, Search, compare_declarations, compare_messages
from tauraft.testing.released.secret_names import secrets_in
from tauraft.testing.released.used_code import Untraceable, used_code
from tauraft.testing.released.values import Literals

__tracebackhide__ = True  # pytest then shows the message without this module's code

MAX_DIFF_LINES: Final = 40
EDIT_STEPS: Final = 10_000  # the size of the search that must find no difference before an edit is accepted
COPY_STEPS: Final = 600  # the size of the search that checks a new copy against the code from which it was made
_RECORD: Final = "run this test with TAURAFT_RECORD=1"


class Release:
    """The check of one version against the file ``path``. Creating it raises ``FSMViolation`` unless the test may go on.

    If ``is_pending`` is then true, call ``compare``, and call ``write`` once the other rules have passed too.
    """

    def __init__(self, fsm: type[FSM], upgrade_from: type[FSM] | None, path: str | os.PathLike[str]) -> None:
        self._fsm, self._upgrade_from, self._path = fsm, upgrade_from, Path(path)
        self._what = f"{fsm.fsm_name} version {fsm.version}"
        self._old = self._read()
        self._now, self._files = self._current()
        self._diff = self._edits()
        self.is_pending = self._old is None or bool(self._diff)
        if not self.is_pending or os.environ.get("TAURAFT_RECORD", "").lower() in ("1", "true", "yes", "on"):
            return
        if self._old is None:
            raise _violation(
                f"{self._path.absolute()} does not exist. To release {self._what}, {_RECORD}, and commit that file."
            )
        raise _violation(
            f"{self._edited()}\nIf the edit changes what any command or query does, undo it, and make it in version "
            f"{fsm.version + 1}. Otherwise, {_RECORD}, and commit {self._path}. That run refuses the edit if it "
            f"finds a difference on generated steps, but it can miss one. {self._if_unreleased()}"
        )

    def compare(self, play_scenario: PlayScenario, samples: Samples) -> None:
        """Raise ``FSMViolation`` if the edited code behaves differently from the released code, if there is any."""
        if self._old is None:
            return
        try:
            self._compare_with(self._old, play_scenario, samples, EDIT_STEPS)
        except Different as difference:
            raise _violation(
                f"{self._edited()}\nIt now behaves differently, so {self._path} was not changed. {difference}\n"
                f"Undo the edit, and make it in version {self._fsm.version + 1}. {self._if_unreleased()}"
            ) from None
        except CannotRun as cause:
            raise _violation(
                f"{self._edited()}\nThe code in {self._path} cannot run, so the edit cannot be compared with it: "
                f"{cause}\nIf it needs a package or a variable, provide that. Otherwise undo the edit."
            ) from None

    def write(self, play_scenario: PlayScenario, samples: Samples) -> str:
        """Check that a copy of the current code works, and replace the file with it. Return a line for the report."""
        try:
            self._compare_with(self._now, play_scenario, samples, COPY_STEPS)
        except (Different, CannotRun) as cause:
            raise _violation(
                f"{self._what} cannot run from a copy of its code, so {self._path} was not written. {cause}\nThe copy "
                "has only the code that the version names. Keep its data in modules instead of files, import those "
                "with import statements, and do not change them from other modules."
            ) from None
        self._path.parent.mkdir(parents=True, exist_ok=True)
        draft = self._path.with_name(f".{self._path.name}.{os.getpid()}")
        try:
            draft.write_bytes(self._now.to_text().encode())
            draft.replace(self._path)
        finally:
            draft.unlink(missing_ok=True)
        names = ", ".join(dict.fromkeys(name for name, _ in secrets_in(self._now)))
        warning = f". The file has the value of {names}; do not commit it if that is a secret" if names else ""
        if self._old is None:
            return f"recorded {self._what} in {self._path.absolute()}; commit that file{warning}"
        return (
            f"accepted an edit of {self._what}; review and commit {self._path.absolute()}. Generated steps showed no "
            f"difference, but they can miss one{warning}"
        )

    def _read(self) -> Record | None:
        try:
            old = Record.from_bytes(self._path.read_bytes())
        except FileNotFoundError:
            return None
        except OSError as error:
            raise _violation(f"released= must name a file, but {self._path} cannot be read: {error.strerror}") from None
        except Damaged as cause:
            raise _violation(
                f"{self._path} cannot be used, because {cause}. Restore it from version control. After a merge "
                f"conflict, take the whole file from either side, and {_RECORD}."
            ) from None
        if (old.plugin, old.version) != (self._fsm.fsm_name, self._fsm.version):
            raise _violation(
                f"{self._path} has the code of {old.plugin} version {old.version}, but the class is {self._what}. Keep "
                "the released class, and give each version a file of its own."
            )
        return old

    def _current(self) -> tuple[Record, list[str]]:
        """Return the code that the version uses now, and the files from which it comes."""
        fsm = self._fsm
        # ``upgrade`` need not name the previous version, but a comparison needs that version to run it.
        roots = [fsm, self._upgrade_from] if self._upgrade_from and fsm.upgrade is not FSM.upgrade else [fsm]
        classes = [kind for root in roots for kind in root.__mro__]
        project = Project(_place(kind)[0] for kind in classes)
        for root in roots:
            must_be_at_top_level(root)
            source = project.source_of(_place(root)[0])
            if source is None or not source.file:
                raise TypeError(
                    f"released= needs a state machine in a .py file of your own, but {root.__qualname__} is defined "
                    f"in {root.__module__}"
                )
        try:
            sources = used_code(project.source_of, [_place(root) for root in roots], set(map(_place, classes)))
        except Untraceable as cause:
            raise _violation(f"the code of {self._what} cannot be copied, because {cause}.") from None
        places = [(_place(root)[0], root.__qualname__) for root in roots]
        return Record.of(fsm.fsm_name, fsm.version, places, sources), [one.file for one in sources.values()]

    def _edits(self) -> list[str]:
        try:
            return [] if self._old is None else self._old.diff(self._now)
        except SyntaxError as error:
            version = ".".join(map(str, sys.version_info[:2]))
            raise _violation(f"Python {version} cannot read the code in {self._path}: {error}") from None

    def _compare_with(self, record: Record, play_scenario: PlayScenario, samples: Samples, steps: int) -> None:
        fsm, literals = self._fsm, Literals(record.files, self._now.files)
        with running(record) as copy:
            declared, versions = copy.declarations()
            compare_declarations(fsm, declared)
            compare_messages(fsm, copy, literals, self._files)
            # The scenario runs on the version that ``check_fsm`` begins with. A new cluster begins with ``fsm``, and
            # an upgrade can be compared if the copy has the previous version too.
            given = self._upgrade_from or fsm
            known = [one for one in [*earlier_versions(fsm), given] if one.version in versions]
            previous = max(reversed(known), key=lambda one: one.version, default=None)
            searches = {
                first: Search(fsm, first, copy, declared.schema, self._files, samples)
                for first in dict.fromkeys([given, fsm, previous or fsm])
            }
            compared = [search for first, search in searches.items() if first is fsm or first in known]
            try:
                play_scenario(searches[given].play_given)
            except Exception:
                if searches[given] in compared:  # A difference is the better explanation.
                    searches[given].run(literals, 0)
                raise
            for search in compared:
                for step in searches[given].start if search is not searches[given] else ():
                    search.play_if_known(step)
            for search in compared:
                search.run(literals, steps // len(compared))

    def _edited(self) -> str:
        more = len(self._diff) - MAX_DIFF_LINES
        lines = [*self._diff[:MAX_DIFF_LINES], *([f"... and {more} more lines"] if more > 0 else [])]
        text = "\n  ".join([f"{self._what} was edited after its release:", *lines])
        assert self._old is not None
        for _, value in set(secrets_in(self._now)).difference(secrets_in(self._old)):  # CI may publish the message.
            text = text.replace(repr(value), "<hidden>")
        return text

    def _if_unreleased(self) -> str:
        return f"If no cluster runs this version yet, delete {self._path} and record it again."


def _place(kind: type) -> tuple[str, str]:
    return SCRIPT if kind.__module__ == "__main__" else kind.__module__, kind.__qualname__.partition(".")[0]


def _violation(message: str) -> FSMViolation:
    return FSMViolation("released", message)
