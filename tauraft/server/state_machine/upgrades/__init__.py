"""Trying a plugin's next version, migrating its rows, and activating it (docs/internals/upgrades.md)."""
