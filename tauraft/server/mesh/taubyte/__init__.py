"""Serves Taubyte's command format on ``/raft/v1/<namespace>`` of a stock libp2p host (docs/integrations/taubyte.md).

A request passes through these modules in order::

    server     reads it from a stream, within limits on size, time and concurrency
    wire       checks the header and decodes the CBOR
    sealing    decrypts the body, which proves the sender's rank
    commands   checks the fields, and translates the command into tauraft's messages
    gateway    sends those messages to this node's replica, with the sender's peer id and rank
"""
