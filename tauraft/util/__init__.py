"""Helpers that know nothing about Raft: parsing, logging, and the differences between operating systems."""
