"""Checks that only the log and stored bytes decide a replicated result, by replaying the logs of chaos runs.

``logs.py`` records the committed entries of a run, and ``steps.py`` describes what a machine makes of each entry.
``shadow.py`` compares a machine that is reloaded from snapshots with one that is not, after every run.
``interpreters.py`` compares two Python interpreters. ``awkward_client.py`` and ``awkward_plugin.py`` put the commands
into the logs that are most likely to reveal a difference.
"""
