"""What a node saves, checks and repairs, because a restart may replay edited code (docs/internals/replays.md)."""
