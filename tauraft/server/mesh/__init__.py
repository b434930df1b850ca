"""Runs nodes and clients on a py-libp2p host. It needs the extra ``tauraft[libp2p]``.

``transport.MeshTransport`` is the entry point. It runs tauraft's usual connections inside streams of the host
(``tunnel``), so keys, ranks and limits work as they do over TCP. docs/internals/connections.md gives the reasons.

The code runs in two event loops. ``host_loop`` passes work from the engine's loop to the host's, and everything that
touches the host runs there. Only the public API of py-libp2p is used.
"""
