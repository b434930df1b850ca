"""Assigns partitions to a group's workers. The plugin ``tauraft_plugins.groups`` registers this state machine."""
