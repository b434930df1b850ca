"""Counters and unique ids: messages and handles."""
