"""Gives the bundled handles the decorator of ``engine/refusals.py``, which has no public name."""

from tauraft.handle import AsyncHere

paced = AsyncHere._paced
