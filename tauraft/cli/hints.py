"""Adds a hint to a usage error, such as the command that the user probably meant.

A hint never changes what runs. It works for the commands of plugins too, because it needs only click's error.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Final

import click

# Words from other tools, each with the commands that it may mean. The first one that the group has is suggested.
_SYNONYMS: Final = {
    word: commands.split()
    for words, commands in {
        "set put write": "put",
        "add create push enqueue send": "put new",
        "incr increment": "add",
        "generate gen": "new",
        "list ls scan": "list keys members",
        "delete del remove rm unset kill": "delete end remove-member",
        "get read cat": "get show info",
        "info show status describe inspect stats": "info show stats status get",
        "run exec acquire": "run join up",
        "release unlock": "break",
        "start serve server": "up",
        "health check": "doctor",
        "nodes peers": "members",
        "query": "sql",
    }.items()
    for word in words.split()
}
# Words that belong elsewhere if they come directly after `tauraft`.
_AT_THE_ROOT: Final = {
    "get": "kv get", "put": "kv put", "set": "kv put", "del": "kv delete", "delete": "kv delete", "watch": "kv watch",
    "help": "--help", "version": "--version",
}  # fmt: skip
_MIN_SIMILARITY: Final = 0.65  # two swapped letters out of three still match


def with_hint(error: click.UsageError, context: click.Context, arguments: Sequence[str]) -> str:
    """Return the message of ``error``, followed by a hint if the mistake is a common one."""
    command, message = context.command, error.format_message()
    positional = [one for one in command.params if isinstance(one, click.Argument)]
    unknown = re.match(r"No such command '(.*)'\.$", error.message)  # older versions of click have no class for this
    if re.match(r"(No such command '|Got unexpected extra arguments? \()/raft/", error.message):
        return f"{_sentence(error.message)} Pass the namespace with -n, as in `tauraft -n /raft/NAME status`."
    if unknown and isinstance(command, click.Group):
        return f"{error.message} {_command_hint(unknown[1].lower(), command.list_commands(context), context)}".rstrip()
    if isinstance(error, click.NoSuchOption) and positional and "--" not in arguments:
        if positional[-1].name == "command":
            words = " ".join(one.human_readable_name for one in positional[:-1])
            example = f"{context.command_path} {words} -- ls -l"
            return f"{_sentence(message)} If that option is your command's, put `--` first, as in `{example}`."
        if error.option_name[1:2].isdigit():
            return f"{_sentence(message)} Put `--` before an argument that begins with a dash."
    if error.message.startswith("Got unexpected extra argument") and positional:
        return f"{_sentence(message)} Put quotes around an argument that contains spaces or `*`."
    return message


def _sentence(text: str) -> str:
    return text if text.endswith((".", "?", "?)")) else f"{text}."


def _command_hint(word: str, names: Sequence[str], context: click.Context) -> str:
    is_root = context.parent is None
    if is_root and word in ("stop", "down"):
        return "To stop a node, press Ctrl-C in its terminal, or send SIGTERM to its process."
    meanings = {
        synonym: found[0]
        for synonym, commands in _SYNONYMS.items()
        if (found := [one for one in commands if one in names])
    }
    meanings |= (_AT_THE_ROOT if is_root else {"help": "--help"}) | {name: name for name in names}
    # A word that is spelt correctly, and that this group has no meaning for, is not a typo of another word.
    near = [] if word in _SYNONYMS and word not in meanings else get_close_matches(word, meanings, 1, _MIN_SIMILARITY)
    if near:
        return f"Did you mean `{context.command_path} {meanings[near[0]]}`?"
    return "" if is_root else f"The commands are {', '.join(names)}."
