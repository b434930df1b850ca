"""Seeded runs of a simulated cluster under faults: ``python -m tests.simulator.chaos SEED``.

``faults.py`` injects the faults, ``workload.py`` and ``hazards.py`` play the clients, and ``checkers/`` verifies the
recorded history. ``runs.py`` combines them. The simulated cluster itself is in ``tauraft.simulator``.

``operations.py`` is a second kind of run, in which a scripted operator works on the cluster during the faults.
"""
