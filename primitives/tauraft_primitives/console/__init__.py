"""The messages for signing in to the web console."""
