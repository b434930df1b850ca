"""The client side of the bundled primitives: one package for each, with its handles and the messages that they send.

The state machines are in ``tauraft_plugins``, whose docstring explains how the two packages fit together.
"""
