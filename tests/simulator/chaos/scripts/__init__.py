"""Chaos runs in which the cluster lives only as long as a script does: ``--scripts`` (SAFETY 133 to 135).

``runs.py`` starts and stops the members, and changes their clocks. ``customer.py`` makes the script's calls, on locks and on
the plugin in ``plugin.py``. It judges each answer by its own records and by ``real_time.py``, and never by the cluster's clocks.
"""
