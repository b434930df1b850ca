"""The engine thread that runs all nodes and sessions of a process, the bridge to its callers, and background work."""
