"""The JSON API at ``/v1``. Start with ``application``."""
