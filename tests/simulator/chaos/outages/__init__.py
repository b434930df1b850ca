"""Chaos runs with long outages and steps of the wall clock: ``--outages`` (SAFETY 123 and 124).

``timeline.py`` keeps the real time, and skips most of each outage. ``events.py`` has the outages and the steps.
``customers.py`` plays the programs, which use the plugins in ``plugins.py``, keys and locks. They judge each answer by
their own records and the real time, and never by the cluster's clocks. ``runs.py`` plays a run.
"""
