"""`tauraft lock run`, `info`, `list`, `watch` and `break`, and `tauraft explain lock`."""

from __future__ import annotations

import math
from datetime import datetime
from typing import TYPE_CHECKING

import click

from tauraft.cli import (
    Line,
    Listing,
    Output,
    Reader,
    Seconds,
    Target,
    fetch_by_name,
    how_long_since,
    paginated_reader,
    pass_client,
    pass_target,
    print_notice,
    require_leader_option,
    row_lines,
    run_while_held,
    since_option,
    to_json,
    watch_table,
)
from tauraft_primitives.locks.messages import LockInfo

if TYPE_CHECKING:
    from tauraft import Client
    from tauraft_primitives.locks._blocking import Lock


SAY_AFTER_S = 1.0  # after this long, `lock break` prints that it is waiting for the holder


@click.group()
def lock() -> None:
    """Run a command under a lock, inspect a lock, or break it."""


@lock.command(context_settings={"ignore_unknown_options": False})
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--reason", default=None, help="Why the lock is held; shown to waiters.")
@click.option("--grace", type=Seconds(0), default=5.0, help="Seconds from SIGTERM to SIGKILL; 5 by default.")
@pass_target
def run(target: Target, name: str, command: tuple[str, ...], reason: str | None, grace: float) -> int:
    """Run COMMAND while holding the lock NAME, and exit with the command's exit code.

    Put `--` before COMMAND, so that its options are not taken for those of tauraft.

    The command gets the fencing token in TAURAFT_TOKEN, and signals are forwarded to it. If the lock is lost, the
    command's process group gets SIGTERM, then SIGKILL after --grace, and the exit code is 125. --timeout limits the
    wait for the lock; the exit code is 124 if it expires. With --timeout 0, the command runs only if the lock is free.
    """
    from tauraft.handle import Supervisor

    Supervisor.check_platform("`tauraft lock run`")
    with target.client(waits=True) as client:
        hold = _lock(client, name, reason).acquire(timeout=target.wait_timeout)
        return run_while_held(hold, command, what=f"the lock {name!r}", grace_s=grace)


@lock.command()
@click.argument("name")
@pass_target
def info(target: Target, name: str) -> None:
    """Show who holds the lock NAME, since when, and who is waiting."""
    from tauraft.fsm.checks import check_name
    from tauraft_primitives.locks.messages import Info

    with target.reader() as reader:
        found = reader.query(Info(check_name(name), with_delays=True))
    lines = [in_words(found)]
    if found.last_break is not None:
        last = found.last_break
        lines.append(f"last broken {last.at:%Y-%m-%d %H:%M:%S} UTC by {last.by} ({last.reason!r})")
    target.show(to_json(found), "\n".join(lines))


@lock.command("list")
@paginated_reader
def list_(reader: Reader) -> Listing[LockInfo]:
    """List the locks that are held, or unavailable during their lock_delay."""
    from tauraft_primitives.locks.messages import ListLocks

    fetch = fetch_by_name(lambda after, most: reader.query(ListLocks(after, most, with_delays=True)))
    return Listing("locks", fetch, to_json, in_words, "no lock is held")


@lock.command("break")
@click.argument("name")
@click.option(
    "--reason", required=True, help="Why you are breaking the lock. The cluster records this with your identity."
)
@pass_target
def break_(target: Target, name: str, reason: str) -> int:
    """Take the lock NAME away from its holder. Exits with 1 if it is not held.

    The command returns once the hold has ended, and its lock_delay, if any, begins. That is when the holder has been notified and has
    released the lock, or when the holder's ttl or session has expired. If --timeout expires first, the lock stays
    broken and the exit code is 124.

    If the lock is in its lock_delay, this ends the delay. First make sure that the last holder has stopped.
    """
    from tauraft.errors import WaitTimeout
    from tauraft_primitives.locks.messages import AwaitEnd

    with target.client(waits=True) as client:
        lock = _lock(client, name)
        left_s = (math.inf if target.wait_timeout is None else target.wait_timeout) - SAY_AFTER_S
        try:
            was_held = lock.break_(reason, timeout=SAY_AFTER_S if left_s > 0 else target.wait_timeout)
        except WaitTimeout as waits:
            if left_s <= 0:
                raise
            print_notice(f"tauraft: {waits}")
            # Wait for the broken hold to end. Calling ``break_`` again could take the lock from its next holder.
            broken = lock.info().last_break
            if broken is not None:
                client.submit(AwaitEnd(name, broken.token), timeout=left_s)
            was_held = True
        if was_held and lock.info().delayed_until is not None:
            print_notice(f"tauraft: {name} is now in its lock_delay; to end the delay, break it again")
    target.show({"name": name, "broken": was_held}, f"{name} is broken" if was_held else f"{name} is not held")
    return 0 if was_held else 1


@lock.command()
@click.argument("name")
@since_option
@require_leader_option
@pass_target
def watch(target: Target, name: str, since: int | None, require_leader: bool) -> None:
    """Print the holder of the lock NAME and each change of holder, until interrupted.

    With --json, each line is one object. The watch survives reconnects. To resume it in another run, pass the last
    revision printed to --since.
    """
    from tauraft_primitives.locks.messages import HOLDS, Hold

    def line_of(revision: int, hold: Hold | None) -> Line:
        line = {
            "name": name,
            "revision": revision,
            "token": None if hold is None else hold.token,
            "holder": None if hold is None else to_json(hold.request.owner),
            "reason": None if hold is None else hold.request.reason,
        }
        if hold is None:
            return line, f"{revision} {name} is free"
        reason = "" if hold.request.reason is None else f" ({hold.request.reason!r})"
        return line, f"{revision} {name} is held by {hold.request.owner}{reason}, token {hold.token}"

    def is_news(old: Hold | None, new: Hold | None) -> bool:  # a renewal does not count as a change
        return (old and old.token) != (new and new.token)

    watch_table(target, HOLDS, row_lines(line_of, is_news), since=since, require_leader=require_leader, key=name)


@click.command("lock")
@click.argument("name")
@pass_client
def explain(client: Client, name: str) -> Output:
    """Show who holds the lock NAME, who is waiting and for how long, and what will free it."""
    from tauraft_primitives.locks.messages import ExplainLock

    found = client.query(ExplainLock(name, with_delays=True))
    lines = [in_words(found.info), f"  {found.ends}"]
    if found.ttl is not None and found.expires is not None:
        lines.append(f"  ttl {found.ttl:g} s, runs out {clock(found.expires)} unless it is renewed")
    if found.lock_delay:
        lines.append(
            f"  if the hold is lost rather than released, the lock stays unavailable for {found.lock_delay:g} s"
        )
    for place, wait in enumerate(found.waits, start=1):
        line = f"  {place}. {wait.owner} has waited for {how_long_since(wait.since)}"
        if wait.priority:
            line += f", priority {wait.priority}"
        if len(wait.names) > 1:
            line += f", for {', '.join(wait.names)} together"
        lines.append(line + ("" if wait.reason is None else f" ({wait.reason!r})"))
    last = found.info.last_break
    if last is not None:
        lines.append(f"  last broken {clock(last.at)} by {last.by} ({last.reason!r}), taken from {last.holder}")
    return to_json(found), "\n".join(lines)


def clock(instant: datetime) -> str:
    return f"{instant:%Y-%m-%d %H:%M:%S} UTC"


def _lock(client: Client, name: str, reason: str | None = None) -> Lock:
    from tauraft_primitives.locks._blocking import Lock

    return Lock(client, name, reason=reason)


def in_words(info: LockInfo) -> str:
    waiting = f"; {len(info.waiters)} waiting" if info.waiters else ""
    if info.delayed_until is not None:
        lost = f"{info.lost_by or 'its holder'} lost it"
        return f"{info.name} is in its lock_delay until {clock(info.delayed_until)}, because {lost}{waiting}"
    if info.holder is None or info.since is None:
        return f"{info.name} is free{waiting}"
    reason = "" if info.reason is None else f" ({info.reason!r})"
    return f"{info.name} is held by {info.holder} for {how_long_since(info.since)}{reason}, token {info.token}{waiting}"
