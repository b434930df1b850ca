"""Runs the ``tauraft`` command line when the package is started with ``python -m tauraft``."""

from __future__ import annotations

from tauraft.cli.main import main

if __name__ == "__main__":
    main()
