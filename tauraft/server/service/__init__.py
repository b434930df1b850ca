"""The replica's side of the client protocol: sessions, queries, watches, and per-client quotas."""
