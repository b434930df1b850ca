"""Starts and stops a node, which has one data directory, one identity and any number of namespaces.

Only one process at a time runs the node of a data directory.
"""
