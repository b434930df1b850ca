"""The Raft roles, each of which handles ticks and messages. ``Raft`` creates a new object at each change of role."""
