"""Chooses the replica that a session uses, connects to it, and switches to another one when it fails."""
