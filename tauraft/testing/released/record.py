"""The file that holds a released version's code: its format, and the diff between two such records."""

from __future__ import annotations

import ast
import difflib
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Final

from tauraft.records import dataclass
from tauraft.testing.released.project import Source
from tauraft.testing.released.references import bindings_in
from tauraft.util.user_input import decode_text

_FORMAT: Final = 1
_TITLE: Final = (
    "# The released code of a state machine. tauraft's check_fsm writes this file; commit it, and do not edit it."
)
_HEAD: Final = re.compile(r"format (\d+)\nsha256 (\w+)\n(.*)", re.S)
_BODY: Final = re.compile(r"plugin (\S+) version (\d+)\n((?:class \S+:\S+\n)+)((?:file .+\n(?:\|.*\n)*)+)")
# The copy is written to these paths, so they must stay inside its folder.
_PATH: Final = re.compile(r"(?:[^./\\:]+/)*[^./\\:]+\.py")


class Damaged(Exception):
    """The text is not what ``Record.to_text`` wrote."""


@dataclass(frozen=True, slots=True)
class Record:
    """The code that one version of a plugin uses."""

    plugin: str
    version: int
    classes: tuple[str, ...]  # as module:class; the version's own class comes first
    files: Mapping[str, str]  # by the path below the import root; the module of the version's class comes first

    @staticmethod
    def of(plugin: str, version: int, classes: Sequence[tuple[str, str]], sources: Mapping[str, Source]) -> Record:
        """Make a record from the result of ``used_code``. Each of ``classes`` is a module and a qualified name."""
        files = {
            name.replace(".", "/") + ("/__init__.py" if sources[name].is_package else ".py"): sources[name].text
            for name in sorted(sources, key=lambda name: (name != classes[0][0], name))
        }
        return Record(plugin, version, tuple(map(":".join, classes)), files)

    def to_text(self) -> str:
        lines = [f"plugin {self.plugin} version {self.version}", *(f"class {one}" for one in self.classes)]
        for path, text in self.files.items():
            lines += [f"file {path}", *(f"| {_closed(line)}".rstrip() for line in (text.split("\n") if text else ()))]
        body = "\n".join(lines) + "\n"
        return f"{_TITLE}\nformat {_FORMAT}\nsha256 {sha256(body.encode()).hexdigest()}\n{body}"

    @staticmethod
    def from_bytes(data: bytes) -> Record:
        """Read a file. Line ends, a byte order mark and trailing white space do not count, as tools change those."""
        try:
            text = decode_text(data)
        except UnicodeDecodeError:
            raise Damaged("it is not UTF-8 text") from None
        text = "".join(f"{line.rstrip()}\n" for line in re.split(r"\r\n?|\n", text) if line.strip())
        if re.search(r"^(<{7}|={7}|>{7})", text, re.M):
            raise Damaged("it contains the markers of a merge conflict")
        if (head := _HEAD.search(text)) is None:
            raise Damaged("it lacks the header that check_fsm writes" if text else "it is empty")
        if int(head[1]) > _FORMAT:
            raise Damaged(f"it has format {head[1]}, which needs a newer tauraft")
        if sha256(head[3].encode()).hexdigest() != head[2] or (body := _BODY.fullmatch(head[3])) is None:
            raise Damaged("its checksum does not match, so it was edited, merged or cut off")
        files = {
            path: "\n".join(line[2:].removesuffix("$") for line in lines.split("\n")[:-1])
            for path, lines in re.findall(r"file (.+)\n((?:\|.*\n)*)", body[4])
        }
        if outside := [path for path in files if not _PATH.fullmatch(path)]:
            raise Damaged(f"{outside[0]} is not the path of a module")
        return Record(body[1], int(body[2]), tuple(re.findall(r"class (\S+)", body[3])), files)

    def diff(self, edited: Record) -> list[str]:
        """Return the lines of a diff, which is empty if only the layout differs. Raises ``SyntaxError``."""
        if list(self.files.values()) == list(edited.files.values()) and [*self.files][1:] == [*edited.files][1:]:
            return []
        # The name of the first module depends on how the test is run, if the class is in a test or a script.
        first = next(iter(edited.files))
        old, new = list(self._lines(first)), list(edited._lines(first))
        lines = []
        for group in difflib.SequenceMatcher(None, old, new, autojunk=False).get_grouped_opcodes(1):
            lines.append(_heading(new, next(start for tag, _, _, start, _ in group if tag != "equal")))
            for tag, old_start, old_end, start, end in group:
                lines += [f"- {line}" for line in old[old_start:old_end] if tag != "equal"]
                lines += [f"{' ' if tag == 'equal' else '+'} {line}" for line in new[start:end]]
        return [line for line in lines if not line.startswith("  # ")]  # The heading names the file.

    def _lines(self, first: str) -> Iterator[str]:
        """Yield the code as this Python writes it, with the statements whose order cannot matter sorted."""
        for path, text in zip([first, *[*self.files][1:]], self.files.values(), strict=True):
            body = ast.parse(text, path).body
            counts = Counter(name for statement in body for name in bindings_in([statement]))
            movable = [
                one for one in body if _is_movable(one) and all(counts[name] == 1 for name in bindings_in([one]))
            ]
            texts = [*sorted(map(ast.unparse, movable)), *(ast.unparse(one) for one in body if one not in movable)]
            yield from [f"# {path}"] if texts else []
            yield from (line for one in texts for line in one.split("\n") if line)


def _closed(line: str) -> str:
    """Protect the end of a line, because white space there may be part of a string."""
    return f"{line}$" if line != line.rstrip() or line.endswith("$") else line


def _is_movable(statement: ast.stmt) -> bool:
    match statement:
        case ast.Import() | ast.ImportFrom():
            return statement.names[0].name != "*"
        case ast.FunctionDef():
            return not statement.decorator_list
        case ast.Assign([ast.Name()], ast.Constant()) | ast.AnnAssign(ast.Name(), value=ast.Constant()):
            return True
    return False


def _heading(lines: list[str], at: int) -> str:
    """Name the file, the class and the function that contain the line with the index ``at``."""
    names: list[str] = []
    indent = len(lines[at]) - len(lines[at].lstrip()) if at < len(lines) else 1_000
    for line in reversed(lines[:at]):
        if line.startswith("# "):
            return f"in {line[2:]}{', ' * bool(names)}{'.'.join(reversed(names))}:"
        if (depth := len(line) - len(line.lstrip())) < indent:
            indent = depth
            names += re.findall(r"^ *(?:def|class) (\w+)", line)
    return "at the start:"
