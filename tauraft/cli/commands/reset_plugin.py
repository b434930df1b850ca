"""The `reset-plugin` command, with which an author deletes a plugin's data after an edit."""

from __future__ import annotations

import os

import click

from tauraft.cli import Target, pass_target
from tauraft.cli.target import data_directory_of
from tauraft.errors import DataDirectoryError


@click.command("reset-plugin")
@click.argument("name")
@pass_target
def reset_plugin(target: Target, name: str) -> None:
    """Delete the data of a plugin that you are developing, and keep all other data.

    NAME is the state machine's name, such as acme.tickets. The cluster must have only one member, and that member must
    be stopped. Its next start deletes the plugin's rows and timers, and activates the plugin as it is then. This
    command does not need the code of any plugin.
    """
    from tauraft.config import cluster_options
    from tauraft.node import directory_swap
    from tauraft.node.edited_code.plugin_reset import PluginReset
    from tauraft.node.stopped_node import stopped_node
    from tauraft.storage.data_dir import NamespacePaths, encode_namespace
    from tauraft.storage.file_system import RealFileSystem
    from tauraft.storage.member_record import load_member

    namespace, directory, files = target.required_namespace(), data_directory_of(target), RealFileSystem()
    no_member = DataDirectoryError(
        f"{directory} has no data of {namespace}; nothing was done. Pass the program's data_dir with --data-dir",
        path=directory,
    )
    if not os.path.isdir(directory):
        raise no_member
    options = cluster_options(namespace, {"data_dir": directory, "disposable": False})
    with stopped_node(options) as node:
        paths = NamespacePaths(os.path.join(node.data_dir, encode_namespace(namespace)))
        directory_swap.finish(files, paths.path)
        record = load_member(files, paths.path)
        if record is None:
            raise no_member
        node.identify()  # derives the secret with which this node seals its snapshots
        PluginReset(node, options, files, paths, record).request(name)
    target.show({"reset": name}, f"{name} is reset: the next start of {namespace} deletes its rows and timers")
