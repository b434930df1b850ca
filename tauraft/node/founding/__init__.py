"""Keeps a node from founding a cluster alone by accident (SAFETY 112).

``evidence`` has the rules, as pure functions. ``check`` gathers their input and acts on the result. ``other_homes`` and
``settings_record`` find the clusters of the same name that discovery cannot see.
"""
