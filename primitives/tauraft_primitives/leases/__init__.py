"""The handle for leases. Their messages and their state machine are part of the key-value store."""
