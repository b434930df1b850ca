"""Automatic backups, and restoring from them (docs/internals/automatic-backups.md).

``catalog`` names the files and decides which to keep, and ``storage`` reads and writes them. ``claims`` decides
which cluster is the current one, and ``ownership`` what follows for a member. ``folder`` makes the requests for that.
``writer`` runs on each member, ``resuming`` checks it before it serves, and ``restorer`` runs on each new node.
"""
