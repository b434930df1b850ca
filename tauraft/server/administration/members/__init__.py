"""Adds, removes and stops members, and transfers leadership, without risking the quorum."""
