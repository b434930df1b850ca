"""The file of a released version survives the tools that handle it, and damage to it is named."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from tauraft.testing.released.record import Damaged, Record

CODE = "class A:\n\n    def run(self):\n        return f'''é \n$\nfile x.py\n{1}''' + 'b'"
RECORD = Record("a.b", 1, ("app.fsm:A",), {"app/fsm.py": CODE, "app/__init__.py": ""})
TEXT = RECORD.to_text()


@pytest.mark.parametrize(
    "save",
    [
        str.encode,
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.encode("utf-16"),
        lambda text: text.rstrip().encode(),
        lambda text: text.replace("\n", " \n").encode() + b"\n\n",
    ],
)
def test_line_ends_and_byte_order_marks_change_nothing(save: Callable[[str], bytes]) -> None:
    assert Record.from_bytes(save(TEXT)) == RECORD


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "it is empty"),
        (b"print(1)\n", "lacks the header"),
        (TEXT.encode("latin-1"), "not UTF-8"),
        (TEXT.encode()[:-25], "checksum does not match"),
        (TEXT.replace("'b'", "'c'").encode(), "checksum does not match"),
        (f"<<<<<<< HEAD\n{TEXT}=======\n>>>>>>> other\n".encode(), "merge conflict"),
        (TEXT.replace("format 1", "format 2").encode(), "needs a newer tauraft"),
        (replace(RECORD, files={"../a.py": ""}).to_text().encode(), "not the path of a module"),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
def test_damage_is_named(data: bytes, cause: str) -> None:
    with pytest.raises(Damaged, match=cause):
        Record.from_bytes(data)


def test_a_diff_names_the_function() -> None:
    old, new = (replace(RECORD, files={"a.py": f"class A:\n def run(self):\n  x = 0\n  return {n}"}) for n in (1, 2))
    assert old.diff(new) == ["in a.py, A.run:", "          x = 0", "-         return 1", "+         return 2"]
