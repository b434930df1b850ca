"""The objects that users work with: clusters, clients and nodes, in async and sync form."""
