"""The bundled plugins.

They use the public hooks and modules, and the internal options of ``tauraft.fsm.declarations.options``.

Each primitive has a folder of the same name here and in ``primitives/tauraft_primitives``:

    primitives/tauraft_primitives/locks/messages.py    the commands, queries and result types
    primitives/tauraft_primitives/locks/handle.py      ``cluster.lock("x")``; ``_blocking.py`` is generated from it
    plugins/tauraft_plugins/locks/__init__.py          the hooks
    plugins/tauraft_plugins/locks/fsm.py               what each message does to the replicated state
    plugins/tauraft_plugins/locks/cli.py               `tauraft lock`
    plugins/tauraft_plugins/locks/page.py              its page in the console
    plugins/tauraft_plugins/locks/doctor.py            its check in `tauraft doctor`

Each hook imports what it returns only when it is called. A node therefore does not import ``cli.py``, and the
command-line tool does not import ``fsm.py``.

Leases have no folder of their own: they are part of ``kv``.
"""
