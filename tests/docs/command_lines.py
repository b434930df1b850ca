"""Checks that a command line uses only subcommands and options that exist."""

from __future__ import annotations

import re

import click

from tauraft.cli.main import root


def why_wrong(line: str) -> str | None:
    """Return the first subcommand or option in ``line`` that tauraft does not know, or None.

    A line looks like ``kv put K V``, ``counter add|get`` or ``lock run NAME -- COMMAND``.
    """
    commands: list[click.Command] = [root]
    known = {option for parameter in root.params for option in parameter.opts}
    for word in line.split():
        if word == "--":
            break
        if word.startswith("-") and word != "-":  # a lone dash is an argument, and means standard input
            if word.strip("[]") not in known:
                return word
        elif isinstance(commands[0], click.Group) and re.fullmatch(r"[a-z][a-z|-]*", word):
            context = click.Context(commands[0])
            found = [commands[0].get_command(context, name) for name in word.split("|")]
            if None in found:
                return word
            commands = [command for command in found if command is not None]
            known |= {option for command in commands for parameter in command.params for option in parameter.opts}
    return None
