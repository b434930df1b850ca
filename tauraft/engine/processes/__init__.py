"""Helps ``engine.supervisor`` to run jobs and commands in child processes that cannot outlive their parent."""
