"""The built-in commands. ``tauraft.cli.main`` lists them, and imports each one only when it runs."""
