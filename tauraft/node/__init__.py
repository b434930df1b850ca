"""Starts and stops a node, which has one data directory, one identity and any number of namespaces.

Only one process at a time runs the node of a data directory. The loose modules follow its life, from ``host`` through
``namespace`` and ``participant`` to ``shutdown``, and begin new clusters. The other features are in ``backups/``,
``joining/``, ``plugins/`` and ``edited_code/``.
"""
