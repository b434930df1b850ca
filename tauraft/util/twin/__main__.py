"""Runs ``python -m tauraft.util.twin``, which checks or regenerates the twins of tauraft's own modules."""

import sys

from tauraft.util.twin import main

if __name__ == "__main__":
    sys.exit(main())
