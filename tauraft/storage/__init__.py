"""A member's on-disk storage: its log, its snapshots, and the data directory that holds both.

This package exports nothing, so that a client process can import one of its modules without loading the others.
"""
