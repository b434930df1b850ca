"""Derives the name of the job for each entry of a crontab, such as ``crontab/billing/backup.sh-3f2a9c1d``.

Hosts agree on a job only through its name, so the same entry must get the same name in every version of tauraft. A
change to this module would make old and new hosts both run each line.

A name has the program, for people, and a hash of the user and the command. It has no arguments, because they may be
secret. The schedule and the variables are left out, so that a job keeps its history when they change, and does not run
twice while hosts have different versions of the file. They count only where they tell equal commands apart.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from tauraft_plugins.cron.crontab import Entry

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
    """Return a distinct job name for each of ``entries``, in their order."""
    details = [
        ([entry.user, entry.command, entry.stdin], [entry.spec, entry.timezone], sorted(entry.variables.items()))
        for entry in entries
    ]
    candidates = [[json.dumps(one[:length]) for length in (1, 2, 3)] for one in details]
    uses = Counter(key for keys in candidates for key in keys)
    names, seen = [], Counter[str]()
    for entry, keys in zip(entries, candidates, strict=True):
        key = next((key for key in keys if uses[key] == uses[keys[-1]]), keys[-1])
        name = f"{prefix_of(crontab)}{_program(entry.command)}-{hashlib.sha256(key.encode()).hexdigest()[:8]}"
        seen[name] += 1
        names.append(name if seen[name] == 1 else f"{name}-{seen[name]}")
    return names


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
