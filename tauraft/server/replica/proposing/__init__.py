"""Validates and queues commands, turns them into log entries, and decides when followers are sent them."""
