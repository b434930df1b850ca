"""Fencing, which makes writes conditional on a valid token: message and handle."""
