"""Helps ``engine_tenure`` to track this process's locks, leases and claims, to renew them, and to report a loss."""
