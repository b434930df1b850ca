"""Runs a member's replica, and serves its clients. ``tauraft.node`` assembles these packages and starts them.

Each package imports only from those below it in this list.

- ``mesh``: runs on a py-libp2p host, and serves the clients of Taubyte. A client with ``host=`` uses it too.
- ``service``: serves clients' sessions, commands, queries and watches.
- ``administration``: serves status, membership changes and repairs.
- ``replica``: drives Raft, and does its I/O.
- ``sql``: answers SQL queries on the current state and on past states.
- ``state_machine``: applies committed log entries, by running the plugins' state machines.
"""
