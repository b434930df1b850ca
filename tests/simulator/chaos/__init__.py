"""Seeded runs of a simulated cluster under faults: ``python -m tests.simulator.chaos SEED``.

``plans.py`` and ``scale.py`` draw a run's options and thresholds. ``faults.py`` injects the faults, and ``restores.py``
restores a backup. ``workload.py``, ``holders.py``, ``cron_jobs.py`` and ``hazards.py`` play the clients, and
``checkers/`` verifies what they saw. ``mechanisms.py`` lists what the runs must reach. ``runs.py`` combines all these.
The simulated cluster itself is in ``tauraft.simulator``.

In some runs, ``orchestrator.py`` replaces and scales the members, which are then the disposable replicas of ``pods.py``.

``operations.py`` is a second kind of run, in which a scripted operator works on the cluster during the faults.
"""
