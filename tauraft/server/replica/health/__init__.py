"""Tracks the health of each member, and transfers leadership away from a leader with a slow disk."""
