"""Lets idle namespaces share one timer and one heartbeat message for each peer (docs/internals/idle.md)."""
