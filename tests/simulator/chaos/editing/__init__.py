"""Runs in which a plugin is edited and deployed without a new version: ``python -m tests.simulator.chaos SEED --edits``.

``releases.py`` draws the edits, and builds the plugin's class for each release. ``customers.py`` calls the plugin, and
checks that nothing acknowledged ever changes. ``runs.py`` deploys the releases during faults.
"""
