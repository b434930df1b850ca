"""Applying a log again with code that may have been edited, and noticing what differs (docs/internals/replays.md)."""
