"""Forwards local clients' requests to another member while this one cannot serve them (docs/internals/relaying.md)."""
