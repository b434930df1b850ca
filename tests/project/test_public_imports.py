"""The bundled primitives import only what every plugin gets.

The import contracts in .importlinter check this for modules. These tests check the names, too.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.project.public_imports import private_imports

pytestmark = pytest.mark.untimed

ROOT = Path(__file__).parent.parent.parent


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["primitives", "plugins"])
def test_the_bundled_primitives_import_only_public_names(folder: str) -> None:
    files = sorted((ROOT / folder).rglob("*.py"))
    own = ("tauraft_primitives", "tauraft_plugins")
    assert files
    assert [found for file in files for found in private_imports(file, own=own)] == []


@pytest.mark.parametrize(
    "line",
    [
        "import tauraft.server.state_machine",
        "from tauraft import engine",
        "from tauraft.fsm.codecs.codec import names_of",
        "from tauraft.holds import reminder_of",
        "from tauraft_primitives.kv.messages import Put",
        "def later():\n    from tauraft.records import transient",
    ],
)
def test_a_private_import_is_found(line: str, tmp_path: Path) -> None:
    file = tmp_path / "plugin.py"
    file.write_text(line, encoding="utf-8")
    assert len(list(private_imports(file))) == 1
