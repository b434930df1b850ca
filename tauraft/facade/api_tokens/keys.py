"""Finds the keys with which a gateway, such as the JSON API, authenticates its callers."""

from __future__ import annotations

from typing import Any

from tauraft.keys import Key, Rank, read_key_file
from tauraft.storage.user_key import user_key


def served_keys(cluster: Any) -> tuple[Key, ...]:
    """Return the cluster keys with which the HTTP API authenticates requests to ``cluster``.

    ``cluster`` is a cluster or client object. This function reads files, so a server calls it in a worker thread.

    If no key is configured, the result is this user's default key. That holds even with ``insecure=True``, so that the
    HTTP API is never open to everybody. The result is empty while a node that joins with a token has not received the
    keys yet. Raises ``OSError``, ``ValueError`` or ``DataDirectoryError`` if a file cannot be used.
    """
    options = cluster.options
    if options.key_file is not None:
        return read_key_file(options.key_file)
    node = getattr(cluster._caller.host, "node", None)
    if options.encryption_key:
        # Prefer the node's keys. Each namespace of a ``Node`` has only a copy of the initial keys, whereas the node
        # reloads its key file.
        keys: tuple[Key, ...] = options.encryption_key if node is None else node.keys
        return keys
    if getattr(options, "join_token", None) is not None:
        from tauraft.node.joining.join_tokens import saved_keys

        return () if node is None else saved_keys(node.data_dir)
    return (Key(Rank.MEMBER, user_key()),)
