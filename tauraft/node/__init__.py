"""Runs a node: a data directory with its namespaces, one identity and one libp2p host, in one process at a time."""
