"""Automatic backups, and restoring from them (docs/internals/automatic-backups.md).

``catalog`` names the files and decides which to keep, and ``storage`` reads and writes them. ``claims`` decides
which cluster is the current one, and ``folder`` makes the requests for that. ``writer`` runs on each member, ``resuming``
decides whether it may serve, and ``restorer`` runs on each node that is not a member yet.
"""
