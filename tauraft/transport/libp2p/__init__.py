"""The libp2p transport. py-libp2p authenticates the peers, and a ``Carrier`` then runs each connection."""
