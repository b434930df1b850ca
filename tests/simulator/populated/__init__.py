"""One application with a large state, which goes through faults: ``python -m tests.simulator.populated SEED``.

The chaos test has many faults but few rows, timers and workers, so it stays below most of the product's limits. This
application has thousands of schedules, timers, keys and holds, and 24 workers. It is judged only by what it can see
itself.

``processes.py`` has its programs, and ``plugins.py`` its own state machines. ``application.py`` fills the cluster and
keeps the programs running. ``records.py`` has what the programs write down, and ``verdict.py`` compares that with the
cluster's answers. ``events.py`` has the faults, and ``runs.py`` chooses some of them for a seed.
"""
