"""Reduces diagnostics to what may appear in a public bug report.

Everything is removed unless a rule here allows it, so a new field or message cannot leak by being overlooked. Numbers
and tauraft's own words stay. The names that a reader needs to match related entries become pseudonyms.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path
from typing import Any, Final

from tauraft.http.answers import family_of
from tauraft.http.metric_help import HELP
from tauraft.types import Sample
from tauraft.util.names import is_bundled

REMOVED: Final = "..."
PHRASE_WORDS: Final = 3  # a shorter phrase could be an application's name that happens to occur in the source too
# tauraft chooses the values of these fields, and of these labels of its own metrics.
_KEPT_FIELDS: Final = ("action", "health", "python", "release", "role", "state")
_KEPT_LABELS: Final = ("le", "state")
# The fields that become pseudonyms, each with the word that begins them.
_NAME_FIELDS: Final = {
    "addresses": "address",
    "cluster_id": "cluster",
    "host": "host",
    "label": "label",
    "name": "member",
    "namespace": "namespace",
    "old_versions_needed_by": "peer",
    "peer_id": "peer",
}
_MEASUREMENT: Final = re.compile(r"\d[\d,.]{0,12} (%|ms|s|min|h|bytes|[KMG]iB)[),.:;]*")
_PUNCTUATION: Final = "()'\",.:;"


class Anonymizer:
    """Anonymizes the parts of one report. ``public_text`` is text that is no secret, as ``source_text`` returns it."""

    def __init__(self, public_text: str) -> None:
        self._public = f" {' '.join(public_text.split())} "
        self._pseudonyms: dict[str, str] = {}

    def name(self, name: str, kind: str) -> str:
        """Return a pseudonym such as ``host-2``, which is the same whenever ``name`` is."""
        return self._pseudonyms.setdefault(name, f"{kind}-{len(self._pseudonyms) + 1}") if name else name

    def plugin(self, name: str) -> str:
        return name if is_bundled(name) else self.name(name, "plugin")

    def value(self, value: object, field: str = "") -> Any:
        """Convert a ``Status``, an ``Examination`` or the value of one of their fields to anonymous JSON."""
        if value is None or isinstance(value, int | float):
            return value
        if is_dataclass(value):
            return {one.name: self.value(getattr(value, one.name), one.name) for one in fields(value)}
        if isinstance(value, Mapping):  # all mappings of a status are keyed by plugin
            return {self.plugin(name): self.value(item, field) for name, item in value.items()}
        if isinstance(value, tuple | list):
            return [self.value(item, field) for item in value]
        if field in _NAME_FIELDS:
            return self.name(str(value), _NAME_FIELDS[field])
        return str(value) if field in _KEPT_FIELDS else self.message(str(value))

    def message(self, text: str) -> str:
        """Keep only the public phrases and the measurements of a message, and the names that have a pseudonym already.

        A message can quote anything, such as a path, a URL or an application's exception.
        """
        words, kept = text.split(), set[int]()
        for start in range(len(words)):
            phrase = words[start : start + PHRASE_WORDS]
            if len(phrase) == PHRASE_WORDS and f" {' '.join(phrase)} " in self._public:
                kept.update(range(start, start + PHRASE_WORDS))
            if _MEASUREMENT.fullmatch(" ".join(phrase[:2])):
                kept.update((start, start + 1))
        shown = [
            word if place in kept else self._pseudonyms.get(word.strip(_PUNCTUATION), REMOVED)
            for place, word in enumerate(words)
        ]
        return " ".join(word for word, _ in groupby(shown))

    def samples(self, samples: Iterable[Sample]) -> Iterator[Sample]:
        """Yield tauraft's own metrics with anonymous labels. Other plugins choose even the names of their metrics."""
        for sample in samples:
            if family_of(sample) in HELP:
                yield replace(sample, labels=tuple((name, self._label(name, value)) for name, value in sample.labels))

    def _label(self, label: str, value: str) -> str:
        if label == "plugin":
            return self.plugin(value)
        return value if label in _KEPT_LABELS else self.name(value, label)


def source_text() -> str:
    """Return the source code of tauraft and its bundled plugins, which has the fixed parts of all their messages.

    Quotes are removed, so that a string which continues on the next line reads as one.
    """
    specs = filter(None, map(find_spec, ("tauraft", "tauraft_plugins")))
    folders = [Path(folder) for spec in specs for folder in spec.submodule_search_locations or ()]
    source = " ".join(file.read_text(encoding="utf-8") for folder in folders for file in folder.rglob("*.py"))
    return source.replace(' f"', " ").replace('"', " ")
