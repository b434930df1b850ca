"""`tauraft claim-backups`: lets an operator decide which cluster a backup folder names (SAFETY 84)."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from tauraft.cli import Target, pass_target
from tauraft.cli.target import data_directory_of
from tauraft.errors import Refused, Unavailable
from tauraft.util import system

if TYPE_CHECKING:
    from tauraft.node.backups.claims import FolderView


@click.command("claim-backups")
@click.argument("url", required=False)
@click.option(
    "--cluster",
    default="",
    metavar="ID",
    help="The id of the cluster, or a prefix of one that the folder shows. The default is this node's cluster.",
)
@click.option("--dry-run", is_flag=True, help="Show what would be displaced, and change nothing.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_target
def claim_backups(target: Target, url: str | None, cluster: str, dry_run: bool, yes: bool) -> None:
    """Give the folder of the automatic backups to a cluster, which may be running or stopped.

    URL defaults to the backup_url in TAURAFT_BACKUP_URL or in tauraft.toml. New nodes then restore this cluster, and need
    the key with which you run this command. Without one, the folder keeps its keys. The other clusters in the folder are
    displaced: their disposable replicas set their data aside, and their other members refuse to start. The newest backup of
    each is kept.
    """
    system.require_posix("`tauraft claim-backups`", "run it on a member's host")
    from random import Random

    import trio

    from tauraft.config import cluster_options
    from tauraft.node.backups.folder import BackupFolder
    from tauraft.node.backups.storage import FsspecStorage, StorageProblem

    given = {**target.keys(), **({"backup_url": url} if url else {}), "disposable": False}
    options = cluster_options(target.required_namespace(), given)
    if options.backup_url is None:
        raise click.UsageError("pass the backup_url as an argument, or set TAURAFT_BACKUP_URL")
    storage = FsspecStorage(options.backup_url, options.namespace)

    async def work() -> None:
        folder = BackupFolder(storage, Random())
        view = await folder.read()
        key_names = [key.name for key in options.encryption_key] or list(view.sign.key_names)
        folder.key_names = lambda: tuple(key_names)
        if view.is_unused:
            raise Refused("claim-refused", f"no cluster has used {storage.url}, so it needs no claim; check the URL")
        chosen = _chosen_cluster(target, cluster, view)
        found = {"folder": storage.url, "cluster_id": chosen, "displaced": list(view.displaced_by(chosen))}
        text = _consequences(view, storage.url, chosen, key_names)
        if dry_run:
            target.show(found, text)
            return
        if not yes:
            if target.as_json or not sys.stdin.isatty():
                raise click.UsageError("nothing was done: check the output of --dry-run, then pass --yes")
            click.confirm(f"{text}\nGive the folder to {chosen}?", abort=True)
        if not await folder.give_to(chosen, view, "" if cluster else last_backup_folder(target)):
            raise Refused("claim-refused", "nothing was done, because another cluster has used the folder meanwhile")
        done = f"The folder now names the cluster {chosen}."
        target.show(found, f"{text}\n{done}" if yes else done)

    try:
        trio.run(work)
    except StorageProblem as problem:
        raise Unavailable(f"{problem}; run this command again", outcome="unknown") from None


def _chosen_cluster(target: Target, prefix: str, view: FolderView) -> str:
    """Return the cluster that ``prefix`` names. An unknown id is refused, because a typo would displace every cluster."""
    from tauraft.storage.file_system import RealFileSystem
    from tauraft.storage.member_record import load_member

    known = sorted({*view.lineage, *(backup.cluster_id for backup in view.backups)})
    matching = [one for one in known if prefix and one.startswith(prefix)]
    if not matching:
        member = load_member(RealFileSystem(), _member_path(target))
        matching = [member.cluster_id.hex()] if member and member.cluster_id.hex().startswith(prefix) else []
    if len(matching) != 1:
        choices = "; ".join(_described(view, one) for one in known)
        raise click.UsageError(f"run this on a member's host, or pass --cluster with one of these: {choices}")
    return matching[0]


def last_backup_folder(target: Target) -> str:
    """Return the folder in which this node's cluster was last current, or "" if the node has recorded none."""
    from tauraft.node.formation_records import Records
    from tauraft.storage.data_dir import NamespacePaths
    from tauraft.storage.file_system import RealFileSystem

    return Records(RealFileSystem(), NamespacePaths(_member_path(target))).load_folder_record().url


def _member_path(target: Target) -> str:
    from tauraft.storage.data_dir import encode_namespace

    return f"{data_directory_of(target)}/{encode_namespace(target.required_namespace())}"


def _consequences(view: FolderView, url: str, chosen: str, key_names: list[str]) -> str:
    displaced = view.displaced_by(chosen)
    lines = [f"folder: {url}", f"goes to: {_described(view, chosen)}"]
    lines += [f"displaces: {_described(view, one)}" for one in displaced] or ["displaces: no other cluster"]
    if set(view.sign.key_names) != set(key_names):
        lines.append(f"keys: {', '.join(key_names)}, in place of {', '.join(view.sign.key_names) or 'any'}")
    if displaced and not view.newest_of(chosen):
        lines.append("Run this cluster with this backup_url next, because new nodes need a backup of it.")
    if displaced:
        lines.append(
            "Warning: stop the displaced clusters first. Their writes are not merged, their disposable replicas set "
            "their data aside, and their fencing tokens may be higher than this cluster's."
        )
    return "\n".join(lines)


def _described(view: FolderView, cluster_id: str) -> str:
    newest, sign = view.newest_of(cluster_id), view.sign
    facts = [f"last backup at {newest.taken_at:%Y-%m-%d %H:%M:%S} UTC" if newest else "no backup here"]
    if sign.cluster_id == cluster_id:
        facts.append(f"{'has stopped' if sign.is_stopped else 'may still be running'} on {sign.host}")
    return f"{cluster_id} ({', '.join(facts)})"
