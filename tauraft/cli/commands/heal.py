"""`tauraft heal`: resolves a split brain, in which two clusters with the same name both have data."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

import click

from tauraft.cli import Target, pass_target
from tauraft.cli.commands.recovery import keep_ids_option
from tauraft.cli.target import Seconds, data_directory_of
from tauraft.limits import MAX_SESSION_TTL_S
from tauraft.util import system

LOOK_AGAIN_S = 0.2
PAGE = 500


@click.command()
@click.option("--keep", default="", metavar="ID", help="The id of the cluster to keep, or a prefix of it.")
@click.option("--import-missing-keys", is_flag=True, help="Add the keys that only the discarded cluster had.")
@keep_ids_option
@click.option(
    "--hold-off",
    "hold_off_s",
    type=Seconds(0, MAX_SESSION_TTL_S),
    metavar="SECONDS",
    help="Grant no new lock for this long, because programs may still rely on locks of the discarded cluster. The default "
    "is its longest session TTL, plus 1 s. If no cluster is left to discard, this shortens the running hold-off. Pass 0 "
    "only if all those programs have lost their sessions.",
)
@pass_target
def heal(target: Target, keep: str, import_missing_keys: bool, keep_ids: bool, hold_off_s: float | None) -> None:
    """Resolve a split brain, in which two clusters with the same name both have data. Keep the cluster with this ID.

    `tauraft status` shows both ids. The other cluster stops accepting writes, and its nodes join the one you kept. Its
    data is not merged. Each of its nodes keeps the old data in a folder of its data directory that ends in .old-1. Those
    that are online add a backup named archive.tar. If this command is interrupted, run it again. Fencing tokens and ids
    continue above those of both clusters.

    --import-missing-keys copies the key-value entries that only the discarded cluster had. It reads archive.tar, so run
    it on a host that has that file. You can do that later, without --keep.
    """
    if import_missing_keys:
        system.require_posix("--import-missing-keys", "run the command on a host of the discarded cluster")
    # The default namespace comes from a folder of the data directory, which healing renames.
    target = replace(target, namespace=target.required_namespace())
    told: dict[str, Any] = {}
    if keep or hold_off_s is not None or not import_missing_keys:
        # The cluster may open no session until it is healed.
        with target.client(stale=True, connect_s=target.timeout) as client:
            told = dict(client.heal(keep, keep_ids=keep_ids, hold_off=hold_off_s))
    lines = [
        f"cluster {gone} is dissolved, and its nodes are joining {told['kept']}" for gone in told.get("dissolved", ())
    ]
    lines += [f"warning: {warning}" for warning in told.get("warnings", ())]
    if told and not lines:
        alone = f"{told['kept']} is the only cluster with data that this node knows"
        lines.append(f"nothing had to be done: {alone}" if hold_off_s is None else alone)
    if told.get("hold_off_s"):
        lines.append(
            f"it grants no new lock for {told['hold_off_s']} s, because programs may still rely on those of another "
            f"cluster; if they have ended, shorten the wait with `tauraft heal --keep {told['kept'][:8]} --hold-off 0`"
        )
    elif hold_off_s is not None:
        lines.append("it is in no hold-off")
    if import_missing_keys:
        told["imported"] = _import_missing_keys(target, told.get("kept", ""))
        lines.append(f"{told['imported']} keys were added that only the dissolved cluster had")
    target.show(told, "\n".join(lines))


def _import_missing_keys(target: Target, kept: str) -> int:
    """Add the keys that only the discarded cluster had, and return how many were added.

    The keys come from the newest backup of a discarded cluster on this host. Keys that were tied to a lease or a
    session are skipped.
    """
    from tauraft.errors import CompareFailed, Refused
    from tauraft.node.new_cluster import read_archive
    from tauraft.storage.data_dir import newest_archive
    from tauraft_primitives.kv.messages import Items

    namespace = target.required_namespace()
    _wait_until_joined(target, kept)
    directory = data_directory_of(target)
    path = newest_archive(directory, namespace)
    if path is None:
        raise Refused(
            "no-archive",
            f"no keys were imported, because {directory} has no archive of a dissolved cluster. The rest of the heal "
            "is complete. Run `tauraft heal --import-missing-keys` on a host of the dissolved cluster that was online "
            "during the heal",
        )
    archive, imported, cursor = read_archive(path), 0, None
    with target.client() as client:
        while True:
            page = archive.runner.answer(Items(limit=PAGE, cursor=cursor))
            for entry in page:
                if entry.lease is None and entry.expires_in != 0:
                    try:
                        client.kv.put(entry.key, entry.value, ttl=entry.expires_in, if_absent=True)
                        imported += 1
                    except CompareFailed:
                        pass  # the kept cluster already has this key
            cursor = page.cursor
            if cursor is None:
                return imported


def _wait_until_joined(target: Target, kept: str) -> None:
    """Wait until the target node has joined the cluster whose id is ``kept``.

    Right after a heal, the node may still belong to the cluster that was discarded.
    """
    from tauraft.errors import Unavailable

    give_up = time.monotonic() + max(target.timeout, 30.0)
    while kept:
        with target.client(stale=True) as client:
            if client.status().cluster_id == kept:
                return
        if time.monotonic() > give_up:
            raise Unavailable(
                f"cannot import the missing keys until this node has joined the kept cluster {kept}. Check "
                "`tauraft status`, and run this command again",
                outcome="not-applied",
            )
        time.sleep(LOOK_AGAIN_S)
