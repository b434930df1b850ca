"""The periodic work of a replica: announcements, plugin versions, the quota and automatic membership changes."""
