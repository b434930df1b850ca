"""Chaos runs that compare each member's answers about the past with the run's own record: ``--history``.

``record.py`` keeps that record, and ``writers.py`` makes the changes. ``disks.py`` puts the history files on the
simulated disks, and decides from them how far the horizon may move. ``readers.py`` sends the queries and judges the
answers. ``runs.py`` injects the faults.
"""
