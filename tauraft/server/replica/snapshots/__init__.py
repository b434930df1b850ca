"""Takes, transfers and loads snapshots, and compacts the log after them."""
