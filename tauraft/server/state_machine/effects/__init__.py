"""Records what a log entry does, so that the log can store that instead of its commands (docs/internals/effects.md)."""
