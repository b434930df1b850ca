"""Client sessions, detached sessions, and the stored answers that make each command take effect exactly once."""
