"""`tauraft new-plugin NAME`: generates a plugin package with a state machine, handles and passing tests."""

from __future__ import annotations

import re
from importlib.resources import files
from pathlib import Path
from string import Template

import click


@click.command("new-plugin")
@click.argument("name")
@click.option(
    "--directory",
    type=click.Path(path_type=Path),
    default=None,
    help="A new or empty directory to write to; NAME by default.",
)
def new_plugin(name: str, directory: Path | None) -> None:
    """Create a package with a plugin. NAME has the form OWNER-THING, such as acme-counter."""
    names = names_of(name)
    place = Path(name) if directory is None else directory
    if place.exists() and (not place.is_dir() or any(place.iterdir())):
        raise click.ClickException(f"{place} exists and is not an empty directory; nothing was written")
    try:
        for path, text in rendered(names).items():
            file = place / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise click.ClickException(f"{place} cannot be written: {error.strerror}") from error
    click.echo(
        f"{place}: a package with the state machine {names['fsm']}. Try it there: pip install -e '.[dev]', then pytest."
    )


def names_of(name: str) -> dict[str, str]:
    """Derive the package, class, state machine and view names from a plugin name such as ``acme-counter``.

    Raises ``click.BadParameter`` if the name is invalid.
    """
    parts = name.split("-")
    why = ""
    if len(parts) < 2:
        why = "it needs an owner prefix, which keeps it distinct from other people's plugins"
    elif not re.fullmatch(r"[a-z][a-z0-9]*(-[a-z][a-z0-9]*)+", name):
        why = "use lower-case ASCII letters and digits, each part beginning with a letter, joined by single hyphens"
    elif parts[0] == "tauraft":
        why = "the prefix tauraft is reserved"
    elif len(name) > 100:
        why = "it is longer than 100 characters"
    if why:
        raise click.BadParameter(f"{name!r} cannot name a plugin: {why}; write OWNER-THING, like acme-counter")
    owner, thing = parts[0], "_".join(parts[1:])
    return {
        "distribution": name,
        "package": f"{owner}_{thing}",
        "fsm": f"{owner}.{thing}",
        "class": "".join(part.capitalize() for part in parts),
        "view": f"{owner}_{thing}_counts",
    }


def rendered(names: dict[str, str]) -> dict[str, str]:
    """Fill in the templates with ``names``, and return the text of each file of the new package by its path."""
    from tauraft.util.twin import blocking

    templates = files("tauraft.cli") / "plugin_template"
    package = f"src/{names['package']}"

    def text(template: str) -> str:
        return Template((templates / f"{template}.template").read_text(encoding="utf-8")).substitute(names)

    found = {file: text(file.removeprefix(".")) for file in ("pyproject.toml", "README.md", ".gitignore")}
    for module in ("__init__", "messages", "fsm", "handle"):
        found[f"{package}/{module}.py"] = text(f"{module}.py")
    found[f"{package}/_blocking.py"] = blocking(
        found[f"{package}/handle.py"], "handle.py", command="tauraft twin", twins=()
    )
    found[f"{package}/py.typed"] = ""
    found[f"tests/test_{names['package']}.py"] = text("test.py")
    return found
