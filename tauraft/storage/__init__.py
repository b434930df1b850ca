"""A member's on-disk storage: its log, its snapshots, and the data directory that holds both."""
