"""Compares ``as_of`` and ``history`` with a model, on random commands, across sealed files, restarts and replays."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from tauraft.server.sql import history, lines
from tauraft_primitives.kv.messages import Delete, Write, WriteBatch
from tauraft_primitives.locks.messages import Acquire, Release
from tests.primitives.harness import Harness
from tests.server.sql.recorded_machine import desk_at

NAMES = ("a", "b", "it's", "tab\t", "é")  # keys and locks share these, so that mixing up two tables shows
STATE = "SELECT 'kv', key, decode(value) FROM kv UNION ALL SELECT 'lock', name, token::VARCHAR FROM locks"
CHANGES = "SELECT revision, key, value ->> 'value' FROM history WHERE view = 'tauraft_kv_kv'"


class Model:
    """Runs the random commands of a seed, and keeps every state and change that they should cause."""

    def __init__(self, replica: Harness, seed: int) -> None:
        self._replica, self._session, self._random = replica, replica.open(), Random(seed)
        self._rows: dict[tuple[str, str], str] = {}
        self.states: dict[int, list[tuple[str, str, str]]] = {}
        self.changes: list[tuple[Any, ...]] = []

    def step(self) -> None:
        random, run, rows = self._random, self._session.run, self._rows
        kind, name = random.choice(("kv", "kv", "lock")), random.choice(NAMES)
        changed: dict[str, str | None] = {}
        if kind == "lock" and (kind, name) in rows:
            run(Release(name, int(rows.pop((kind, name)))))
        elif kind == "lock":
            rows[kind, name] = str(run(Acquire(name)).value.token)
        elif (kind, name) in rows and random.random() < 0.6:
            run(Delete(name))
            del rows[kind, name]
            changed[name] = None
        else:
            writes = [(key, "x" * random.randrange(50)) for key in random.choices(NAMES, k=random.randint(1, 3))]
            run(WriteBatch(tuple(Write(key, value.encode()) for key, value in writes)))
            rows.update(((kind, key), value) for key, value in writes)
            changed.update(writes)
        revision = self._replica.machine.state.revision
        self.states[revision] = sorted((*key, value) for key, value in rows.items())
        self.changes += [(revision, *change) for change in changed.items()]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 21))])
def test_as_of_and_history_match_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    random = Random(f"events {seed}")
    monkeypatch.setattr(history, "_MAX_FILE_BYTES", random.choice((2_000, 4_000)))
    monkeypatch.setattr(lines, "BLOCK_BYTES", random.choice((200, 1_000)))
    steps = 0
    for _ in range(2):  # the first run ends as in a crash, and the second replays its commands
        with desk_at(tmp_path) as desk:
            model = Model(desk.replica, seed)
            for _ in range(steps):
                model.step()
            for event in random.sample(("restart", "query", "query"), 3):
                trio.run(desk.recorder.flush)
                for _ in range(random.randint(5, 15)):
                    model.step()
                if event == "restart":
                    trio.run(desk.recorder.flush)
                    desk.restart()
                    continue
                revision = random.choice(list(model.states))
                assert sorted(desk.ask(STATE, as_of=revision)) == model.states[revision]
                assert sorted(desk.ask(CHANGES)) == sorted(model.changes)
            model.step()
            steps = len(model.states)
    assert len(list(tmp_path.glob("*.parquet"))) > 1
