"""The code that all `watch` commands share: their options, their output lines, and their notices about outages.

All lines of one revision are written at once, so a reader can resume after that revision with ``--since`` and miss
nothing. Without ``--since`` the current state comes first, unless the command wants only changes. If the requested
changes are no longer kept, the current state is printed in their place. That is called a *resync*.
"""

from __future__ import annotations

import json
import operator
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import click

from tauraft.cli.output import print_notice, to_json
from tauraft.cli.target import Target
from tauraft.cli.terminal import escaped_result
from tauraft.errors import NoLeader, WaitTimeout

if TYPE_CHECKING:
    from tauraft.fsm import TableName
    from tauraft.handle import Frame, State, Watch

K = TypeVar("K")

# One line of output: the object for --json, and the text for people.
Line: TypeAlias = tuple[dict[str, Any], str]
RESYNC: Final = " (resync: earlier changes are no longer available)"
CHECK_EVERY_S: Final = 0.5  # How often a quiet watch is checked for being cut off.

since_option = click.option(
    "--since", type=click.IntRange(0), default=None, help="Resume after this revision, the last one printed."
)
require_leader_option = click.option(
    "--require-leader", is_flag=True, help="Fail if the watch is cut off from the cluster, instead of waiting."
)


def watch_table[K, V](
    target: Target,
    table: TableName[K, V],
    lines_of: Callable[[Frame[K, V] | State[K, V], bool], Iterable[Line]],
    *,
    since: int | None,
    require_leader: bool = False,
    is_state_first: bool = True,
    key: K | None = None,
    low: K | None = None,
    high: K | None = None,
) -> None:
    """Watch ``table`` and print its changes until the user interrupts.

    ``lines_of(update, is_resync)`` returns the lines to print. ``update`` is a ``Frame`` of changes, or a ``State``
    with all watched rows. ``is_resync`` is true for a ``State`` that replaces missed changes.

    With ``is_state_first`` and without ``since``, the current state is printed first. ``since`` and ``require_leader``
    are the command-line options of those names. ``key``, ``low`` and ``high`` are as for ``client.watch``.
    """
    begins_with_state = is_state_first and since is None
    with (
        target.client() as client,
        client.watch(table, key=key, low=low, high=high, since_revision=since, with_state=begins_with_state) as watch,
    ):
        frames = follow_watch(watch, require_leader=require_leader)
        try:
            for lines in lines_by_revision(frames, lines_of, begins_with_state=begins_with_state):
                shown = "\n".join(json.dumps(to_json(line)) if target.as_json else text for line, text in lines)
                click.echo(escaped_result([line for line, _ in lines], shown, sys.stdout))
        except KeyboardInterrupt:
            pass  # This is the normal way to end a watch.


def follow_watch[R](watch: Watch[R], *, require_leader: bool = False) -> Iterator[R]:
    """Yield the events of a started watch. Print a notice on stderr when it is cut off, and again when it reconnects.

    With ``require_leader``, raise ``NoLeader`` when the watch is cut off.
    """
    was_cut_off = False
    while True:
        try:
            events = [watch.next(timeout=CHECK_EVERY_S)]
        except WaitTimeout:
            events = []
        if was_cut_off and not watch.is_cut_off:
            was_cut_off = False
            print_notice("the watch has reached a leader again, and continues without a gap")
        elif not was_cut_off and not events and watch.is_cut_off:
            was_cut_off = True
            problem = "the watch is cut off from the cluster, so it may be missing changes"
            if require_leader:
                raise NoLeader(f"{problem}; resume it with --since and the last revision printed")
            print_notice(f"{problem}; it keeps trying to reach a leader")
        yield from events


def lines_by_revision[K, V](
    watch: Iterable[Frame[K, V] | State[K, V]],
    lines_of: Callable[[Frame[K, V] | State[K, V], bool], Iterable[Line]],
    *,
    begins_with_state: bool,
) -> Iterator[list[Line]]:
    """Group the output lines of a watch by revision, and yield each group that is not empty."""
    from tauraft.handle import State

    is_asked_for = begins_with_state
    for frame in watch:
        lines = list(lines_of(frame, isinstance(frame, State) and not is_asked_for))
        is_asked_for = False
        if lines:
            yield lines


def state_line(name: str, revision: int, is_resync: bool, present: dict[str, Any], words: str) -> Line:
    """Build the output line that shows the current state of the watched object ``name``.

    ``present`` holds the JSON fields, and ``words`` is the text for people.
    """
    line = {"event": "resync" if is_resync else "state", "name": name, "revision": revision}
    return line | present, f"{revision} {name}{RESYNC if is_resync else ''}: {words}"


def row_lines[V](
    line_of: Callable[[int, V | None], Line], is_news: Callable[[V | None, V | None], bool] = operator.ne
) -> Callable[[Frame[K, V] | State[K, V], bool], Iterator[Line]]:
    """Return a function that formats the updates of a single key, for use with ``watch_table``.

    ``line_of(revision, row)`` builds each line, and ``row`` is None if the key does not exist. A change is left out if
    ``is_news(old, new)`` is false.
    """

    def lines(frame: Frame[K, V] | State[K, V], _: bool) -> Iterator[Line]:
        from tauraft.handle import State

        if isinstance(frame, State):
            yield line_of(frame.revision, frame.rows[0][1] if frame.rows else None)
        else:
            for change in frame.changes:
                if is_news(change.old, change.new):
                    yield line_of(frame.revision, change.new)

    return lines
