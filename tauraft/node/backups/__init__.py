"""Automatic backups, and restoring from them (docs/internals/automatic-backups.md).

``catalog`` names the files and decides which to keep, and ``storage`` reads and writes them. ``writer`` runs on each
member, and ``restorer`` on each node that is not a member yet.
"""
