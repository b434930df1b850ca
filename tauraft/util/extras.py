"""Words the advice for a missing extra.

The advice never names tauraft as a bare requirement, because that name may belong to somebody else on a package index.
"""


def how_to_install(extra: str) -> str:
    """Return the end of a sentence that says how to install ``extra``."""
    return (
        f'run `pip install ".[{extra}]"` in tauraft\'s source tree, or `pip install "tauraft[{extra}] @ git+URL"` with '
        "the URL and revision from which you installed tauraft"
    )
