"""Words the advice for a missing extra.

The advice never names tauraft as a bare requirement, because that name may belong to somebody else on a package index.
"""


def how_to_install(extra: str) -> str:
    """Return the end of a sentence that says how to install ``extra``."""
    if extra == "libp2p":
        return (
            'run `pip install ".[libp2p]"` in tauraft\'s source tree, with a C compiler installed. If that fails to '
            "build coincurve, first run `pip install --build-constraint tools/libp2p-build.txt coincurve==21.0.0` "
            "(see docs/integrations/libp2p.md)"
        )
    return (
        f'run `pip install ".[{extra}]"` in tauraft\'s source tree, or `pip install "tauraft[{extra}] @ git+URL"` with '
        "the URL and revision from which you installed tauraft"
    )
