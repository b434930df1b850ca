"""Named counters that are replicated by a tauraft cluster.

Use ``AcmeCounter`` from threads, and ``AsyncAcmeCounter`` from asyncio or trio.
"""

from acme_counter._blocking import AcmeCounter
from acme_counter.handle import AsyncAcmeCounter

__all__ = ["AsyncAcmeCounter", "AcmeCounter"]
