"""Seeded runs of a simulated cluster under faults: ``python -m tests.simulator.chaos SEED``.

``plans.py`` and ``scale.py`` draw a run's options and thresholds. ``faults.py`` injects the faults, and ``restores.py``
restores a backup. ``workload.py``, ``holders.py``, ``cron_jobs.py`` and ``hazards.py`` play the clients, and
``checkers/`` verifies what they saw. ``mechanisms.py`` lists what the runs must reach. ``runs.py`` combines all these.
The simulated cluster itself is in ``tauraft.simulator``.

In some runs, ``orchestrator.py`` replaces and scales the members, which are then the disposable replicas of ``pods.py``.
If ``--only`` names its steps, it takes them in that order, one in each round. Only such runs have drills and moves.

``operations.py`` is a second kind of run, in which a scripted operator works on the cluster during the faults.

``dense/`` is a third kind, which checks the promises of one primitive through the public API. Play it with
``--dense NAME``.

``editing/`` is a fourth kind, which deploys random edits of a plugin. Play it with ``--edits``.

``outages/`` is a fifth kind, with outages of hours or days and steps of the wall clock. Play it with ``--outages``.

``past/`` is a sixth kind, which checks ``history`` and ``as_of`` on every member. Play it with ``--history``.

``scripts/`` is a seventh kind, with scripts that start and exit, bursts of timers and wrong dates. Play it with ``--scripts``.

``forced/`` has the named plans whose scripts reach each mechanism with any seed. Play one with ``--plan NAME``.

Without a named plan, the seed's number selects these kinds of run, which can coincide:

- Odd seeds have small log segments, and clean up sessions in portions of one or two. So do the odd seeds of dense runs.
- In every sixth seed (4, 10, 16 and so on), the orchestrator rolls out, scales, kills and replaces replicas during the
  faults. Pass ``4 --stride 6`` to play only those seeds. Every 96th seed from 10 on scales to ten replicas and to one.
- In every twelfth seed from 1 on, nodes with standbys are frozen during the faults, and once more in a healthy cluster.
- In every seventh seed from 5 on, effects are cut into small pieces, unless the seed draws very large commands.
- In every tenth seed from 3 on, the cluster is restored from an automatic backup.
- In every twentieth seed from 17 on, a survivor is recovered, unless the seed draws a restore or a single replica.
- In every tenth seed from 29 on, an operator revokes API tokens, and ends the sessions of lock holders and others.
- In every 17th seed from 29 on, an operator ends the delays of locks, and a caller uses up its share of request ids.
  In every 13th seed from 21 on, queue workers acknowledge in the background. Both rules skip the seeds 300 to 319.
- Every hundredth seed sends awkward names and values, which other seeds may draw as a hazard.

The other options are drawn at random:

- In about one seed in five, programs run cron jobs with the real client, and change, cancel and delete them. Every
  seed's log is checked against the rules in ``checkers/cron_log.py``.
- In about one seed in six, a plugin with indexes, timers and holds goes through slow migrations during the faults and
  restores. Some of those seeds skip a release, or remove the old classes. See ``migrations/``.
- Some seeds add more namespaces, an idle minute, a detached session, or a restore from a downloaded backup.
"""
