"""Scheduled jobs that run once per tick across the cluster, with a history of their runs: messages and handles."""
