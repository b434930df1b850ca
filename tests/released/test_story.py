"""Tests that the log which the next release will record has everything that the newest cluster level adds.

If one of these tests fails, add a scene to the ``level_N_scenes.py`` of that level. Random commands do not count, because
most of them are refused.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import MISSING, fields
from typing import Any

import pytest

from tauraft.fsm import Message
from tauraft.server.state_machine import Outcome, batch, levels
from tauraft.server.state_machine.tables import TimerRow
from tauraft.util.names import SYSTEM
from tests.released.entries import ENTRIES_PER_LEVEL, SEED, Story, new_machine, play
from tests.released.leader import with_parts

pytestmark = [pytest.mark.slow, pytest.mark.untimed]

# No replay runs these messages, because they matter only to third-party plugins, and so are in prepared entries.
ONLY_ON_THE_LEADER = {(SYSTEM, "RetryTimers")}
# The system's own tables do not declare their level.
SYSTEM_TABLES: dict[int, tuple[str, ...]] = {}


class ObservedStory(Story):
    """Notes what the scenes of the newest level put into entries that a replay runs, and which tables they fill."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.used: set[tuple[str, ...]] = set()  # messages as (plugin, tag), and their fields as (plugin, tag, field)
        self.filled: set[str] = set()
        self.formats: set[int] = set()
        self._is_random = False

    def run_random(self, count: int) -> None:
        self._is_random = True
        super().run_random(count)
        self._is_random = False

    def append(self, entry: batch.Batch) -> Sequence[Outcome]:
        level, outcomes = self.machine.state.level, super().append(entry)
        if self._is_random:
            return outcomes
        if level >= levels.LOGS_EFFECTS:
            self.formats.add(self.entries[-1][1])
        if self.machine.state.level < levels.NEWEST:
            return outcomes
        self.filled.update(table.name for table in self.machine.tables if table.rows)
        rows = [new for frame in self.machine.runner.changes for *_, new in frame.changes]
        for payload in [item[4] for item in entry.items] + [row.payload for row in rows if isinstance(row, TimerRow)]:
            for message in with_parts(self.registry, self.registry.decode(payload)):
                self._note(message)
        return outcomes

    def _note(self, message: Message[Any]) -> None:
        self.used.add((message.fsm, message.tag))
        for field in fields(message):
            if field.default is MISSING or getattr(message, field.name) != field.default:
                self.used.add((message.fsm, message.tag, field.name))


@pytest.fixture(scope="module")
def story() -> ObservedStory:
    story = ObservedStory(SEED)
    story.run(ENTRIES_PER_LEVEL)
    return story


def test_the_story_has_each_message_and_field_of_the_newest_level(story: ObservedStory) -> None:
    declared = {**story.registry.message_levels(), **story.registry.field_levels()}
    added = {name for name, level in declared.items() if level == levels.NEWEST}
    assert added - story.used - ONLY_ON_THE_LEADER == set()


def test_the_story_fills_each_table_of_the_newest_level(story: ObservedStory) -> None:
    added = {getattr(story.machine.system, name).name for name in SYSTEM_TABLES.get(levels.NEWEST, ())}
    for name, version, _ in story.registry.supported():
        declared = getattr(story.registry.class_of(name, version), "added_at_level", {})
        added |= {f"{name}/{table}" for table, level in declared.items() if level == levels.NEWEST}
    assert added - story.filled == set()


def test_the_story_has_each_format_of_entry_that_a_leader_writes(story: ObservedStory) -> None:
    assert story.formats == {value for name, value in vars(batch).items() if name.startswith("FORMAT")}


def test_a_replay_of_the_story_produces_the_same_states_and_results(story: ObservedStory) -> None:
    replayed = play(new_machine(), story.entries)
    for index, ((found, _), expected) in enumerate(zip(replayed, story.digests, strict=True), 1):
        assert found == expected, f"entry {index} differs"
