"""Read-write locks: messages and handles."""
