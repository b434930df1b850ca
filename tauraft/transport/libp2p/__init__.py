"""The libp2p transport. libp2p's Noise handshake authenticates the peers, and a ``Carrier`` then runs each connection."""
