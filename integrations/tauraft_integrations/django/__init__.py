"""Django integration: a shared cache, a task backend, and a ``manage.py migrate`` that runs under a distributed lock.

Adding this package to INSTALLED_APPS puts ``migrate`` under a lock and adds ``tauraft_worker``. The cache only needs its
entry in CACHES.
"""
