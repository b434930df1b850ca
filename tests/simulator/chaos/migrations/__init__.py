"""Upgrades a plugin with declared migrations and indexes during a chaos run.

``ledger`` is the plugin, ``callers`` uses and checks it, and ``rollouts`` installs its releases.
"""
