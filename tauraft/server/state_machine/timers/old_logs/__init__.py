"""The rules for timers that only the logs below cluster level 8 need. No cluster serves clients at those levels."""
