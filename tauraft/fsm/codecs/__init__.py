"""Turns annotations into schemas (``resolve``), and encodes and decodes values by them (``codec``)."""
