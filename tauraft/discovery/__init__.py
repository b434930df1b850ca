"""Discovery methods, which find the addresses of other nodes."""
