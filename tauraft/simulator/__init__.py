"""A deterministic simulation of a cluster: real replicas on an in-memory network and in-memory disks, in one process.

``world.py`` builds the cluster, ``clock.py`` provides its time, and ``agreement.py`` checks that the replicas agree.
This package is internal. Users reach it through ``tauraft.testing.SimulatedCluster``.
"""
