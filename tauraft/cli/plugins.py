"""The `--plugin` option, the equivalent of ``plugins=[...]`` for commands that run a node or read its disk."""

from __future__ import annotations

import os
import pkgutil
import sys
from collections.abc import Iterable
from typing import Any

import click

from tauraft.errors import TauraftError

plugin_option = click.option(
    "--plugin",
    "plugins",
    multiple=True,
    metavar="MODULE[:CLASS]",
    help="A plugin to load besides those that are installed; may be repeated.",
)


def loaded(names: Iterable[str]) -> list[Any]:
    """Import the plugins named by `--plugin`. Raises ``click.UsageError`` if one cannot be imported.

    The working directory is searched too, as with ``python -m``.
    """
    found = []
    for name in names:
        if os.getcwd() not in sys.path and "" not in sys.path:
            sys.path.insert(0, os.getcwd())
        try:
            found.append(pkgutil.resolve_name(name))
        except TauraftError as error:
            raise click.UsageError(
                f"importing the plugin {name} failed. If its module starts a cluster, move that code under "
                f'`if __name__ == "__main__":`, and repeat this command. The import raised: {error}'
            ) from error
        except (ImportError, AttributeError, ValueError) as error:
            raise click.UsageError(f"the plugin {name} cannot be imported: {error}{_advice_for_file(name)}") from error
    return found


def _advice_for_file(name: str) -> str:
    """Return the form that `--plugin` expects if ``name`` looks like a file's path, or else an empty string."""
    path, _, attribute = name.partition(":")
    folder, file = os.path.split(path.rstrip("/"))
    if not folder and not file.endswith(".py"):
        return ""
    advice = f". Pass a module instead of a file, as in `--plugin {file.removesuffix('.py')}:{attribute or 'CLASS'}`"
    return advice if folder in ("", ".") else f"{advice}, and add {folder} to PYTHONPATH"
