#!/bin/sh
# Creates .venv/libp2p, which has the packages of .venv and py-libp2p. `make setup-libp2p` runs this script.
# py-libp2p has an environment of its own, because it needs a compiler and an older zeroconf than other users get.
set -eu

environment=$PWD/.venv/libp2p
install() { .venv/bin/uv pip install --quiet --python "$environment" "$@"; }

REQUIRE_LIBP2P=1 PYTHON=.venv/bin/python sh tools/prepare.sh >/dev/null
.venv/bin/uv venv --quiet --clear --seed --python .venv/bin/python "$environment"

# This part can go once the lock has py-libp2p 0.8.3, which does not need coincurve.
(
    # coincurve downloads libsecp256k1 from GitHub unless it is given a copy. Debian 12 has only a version that is too old.
    if command -v micromamba >/dev/null; then
        library=$environment/libsecp256k1
        micromamba create --quiet --yes --prefix "$library" --channel conda-forge "libsecp256k1=0.7.1" >/dev/null
        # The path ends in a colon, because coincurve appends to it with a semicolon.
        export COINCURVE_IGNORE_SYSTEM_LIB=OFF PKG_CONFIG_PATH="$library/lib/pkgconfig:" LDFLAGS="${LDFLAGS:-} -Wl,-rpath,$library/lib"
    fi
    sed -n '/^coincurve==/,/[^\\]$/p' requirements-libp2p.lock >"$environment/coincurve.txt"
    # A cached wheel could refer to the library of another checkout.
    install --no-cache --build-constraints tools/libp2p-build.txt --require-hashes -r "$environment/coincurve.txt"
)

install --require-hashes -r requirements.lock
install --compile-bytecode --require-hashes -r requirements-libp2p.lock
install --no-deps --no-build-isolation -e .
