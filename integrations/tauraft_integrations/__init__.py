"""Backends that run other libraries on a tauraft cluster.

Each library has a module here, an extra of the same name (such as ``limits``), and a page in
docs/integrations. The modules use only tauraft's public API. Each one imports its library, so this package does not
import them itself. The folder ``pyinstaller`` is no backend, but has the hooks with which PyInstaller freezes tauraft.
The folder ``databases`` has the hooks with which holds respect the transactions of Django and SQLAlchemy.
"""
