"""Transports that move bytes between processes: over libp2p, over a Unix socket, or in memory."""
