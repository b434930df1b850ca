"""Derives the name that a new job gets for an entry of a crontab, such as ``crontab/billing/backup.sh-3f2a9c1d``.

Hosts agree on a job only through its name, so the same entry must get the same name in every version of tauraft. A
change to this module would make old and new hosts both run each line.

A name has the program, for people, and a hash of the user and the command. It has no arguments, because they may be
secret. The schedule and the variables count only where they tell equal commands apart. ``matching.py`` decides
whether an entry needs a new job at all.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from tauraft_plugins.cron.crontab.parser import Entry, Remark

_KEYWORDS: Final = frozenset({"if", "then", "elif", "else", "fi", "do", "done", "{", "!", "exec"})
_PREPARATIONS: Final = frozenset({"[", "[[", ".", "test", "cd", "command", "export", "set", "sleep", "source", "umask"})
_INTERPRETER: Final = r"python[\d.]*|php[\d.]*|perl|ruby|node|bash|sh"
_WRAPPER: Final = r"(chronic|env|ionice|nice|nohup|time|timeout) ([-\d]\S* )*|flock ([-\d]\S* )*\S+ "
# Escapes, quoted text, substitutions and redirections.
_NO_PROGRAM: Final = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|`[^`]*`|\$\([^()]*\)|\$\{[^{}]*\}|\d*[<>]+&?"""


def prefix_of(crontab: str) -> str:
    """Return the beginning of the names of all jobs of the crontab called ``crontab``."""
    return f"crontab/{crontab}/"


def job_names(crontab: str, entries: Sequence[Entry]) -> list[str]:
    """Return a distinct job name for each of ``entries``, in their order, without regard to names from comments."""
    candidates = [_keys(entry) for entry in entries]
    uses = Counter(key for keys in candidates for key in keys)
    names, seen = [], Counter[str]()
    for entry, keys in zip(entries, candidates, strict=True):
        key = next((key for key in keys if uses[key] == uses[keys[-1]]), keys[-1])
        name = _name(crontab, entry, key)
        seen[name] += 1
        names.append(name if seen[name] == 1 else f"{name}-{seen[name]}")
    return names


def possible_names(crontab: str, entry: Entry) -> list[str]:
    """Return the names that hash the entry's command, its command and schedule, and also its variables."""
    return [_name(crontab, entry, key) for key in _keys(entry)]


def similar_names(entries: Sequence[Entry]) -> Iterator[Remark]:
    """Yield a warning for each group of entries whose names differ only in their hashes."""
    groups: dict[str, list[int]] = {}
    for entry in entries:
        if entry.name is None:
            groups.setdefault(_program(entry.command), []).append(entry.line)
    for program, lines in groups.items():
        if len(lines) > 1:
            yield Remark(
                lines[0],
                f"the lines {', '.join(map(str, lines))} are all named {program}-<hash>; to tell their jobs apart, put "
                "a comment such as '# tauraft-name: send-invoices' above each",
            )


def _keys(entry: Entry) -> list[str]:
    details = [entry.user, entry.command, entry.stdin], [entry.spec, entry.timezone], sorted(entry.variables.items())
    return [json.dumps(details[:length]) for length in (1, 2, 3)]


def _name(crontab: str, entry: Entry, key: str) -> str:
    return f"{prefix_of(crontab)}{_program(entry.command)}-{hashlib.sha256(key.encode()).hexdigest()[:8]}"


def _program(command: str) -> str:
    """Return the name of the first program in ``command`` that does more than prepare for another."""
    plain, replaced = command, 1
    while replaced:  # substitutions may be nested
        plain, replaced = re.subn(_NO_PROGRAM, "?", plain)
    for part in re.split(r"[;&|()]", re.split(r"\s#", plain)[0]):
        names = [word.rpartition("/")[2] for word in part.split() if word not in _KEYWORDS and "=" not in word]
        words = re.sub(f"^({_WRAPPER})+", "", " ".join(names)).split()
        if not words or words[0] in _PREPARATIONS:
            continue
        if re.fullmatch(_INTERPRETER, words[0]):
            words = [word for word in words if re.search(r"\.(py|php|pl|rb|js|sh)$", word)] or words
        if re.fullmatch(r"\w[\w.+-]{0,39}", words[0], re.ASCII):
            return words[0]
    return "command"
