"""Serves administrative requests: status, membership changes, backups, SQL and `tauraft doctor`."""
