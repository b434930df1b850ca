"""What surrounds a plugin's handler while it runs: its context, a uniform interpreter state, and diagnostics."""
