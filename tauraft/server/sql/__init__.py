"""SQL queries over the replicated state and its history. Queries run on a copy that can be rebuilt at any time."""
