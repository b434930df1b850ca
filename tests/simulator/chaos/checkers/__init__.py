"""The invariants of a simulated run. Each module checks one property of the history or of the replicas' states."""
