"""Restarts simulated members with an edited plugin, and checks that all other data survives (SAFETY 99).

``bookings`` has the plugin and its edits, and ``members`` has the nodes. ``customers`` plays the clients, and judges by
what they were told. ``cases`` combines these.
"""
