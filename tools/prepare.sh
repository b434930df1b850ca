#!/bin/sh
# Checks the system requirements of a development environment. Only Python 3.13 to 3.15 with venv is required.
#
# Some tests also use py-libp2p. It needs Python 3.13, and its dependency fastecdsa is built from source, with
# a C compiler and the headers of Python and GMP. If REQUIRE_LIBP2P is set, these are required too.
#
# On success, the script prints two lines on stdout: "with-libp2p" or "without-libp2p", and the path of the Python to
# use. When run as root on a system with apt-get, it installs the required packages that are missing. Otherwise it prints
# what is missing and how to install it, and exits with 1.
set -eu

say() { printf '%s\n' "$*" >&2; }

# Run the interpreter to check it. Being on the PATH is not enough, because pyenv has shims for inactive versions too.
version_of() { "$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null || true; }
has_venv() { "$1" -c 'import ensurepip, venv' >/dev/null 2>&1; }

compiler() {
    for name in "${CC:-cc}" gcc clang; do
        if command -v "$name" >/dev/null 2>&1; then
            printf '%s\n' "$name"
            return
        fi
    done
}

# Check for a header by compiling a file that includes it, because headers have no standard location.
compiles() { # compiler, include directory, header
    printf '#include <stddef.h>\n#include <stdio.h>\n#include <%s>\nint main(void) { return 0; }\n' "$3" |
        "$1" ${CPPFLAGS:-} ${CFLAGS:-} -I"$2" -fsyntax-only -x c - >/dev/null 2>&1
}

# Add to $missing (a description) and to $packages (Debian package names).
lacks() { missing="${missing:+$missing, }$1" packages="${packages:+$packages }$2"; }

# Set $python and $version. The version that tauraft is developed on comes first.
find_python() {
    python='' version=''
    # Prefer any Python that has venv to one that lacks it.
    for complete in yes no; do
        for name in ${PYTHON:-python3.15 python3.14 python3.13 python3}; do
            found=$(version_of "$name")
            case $found in
            3.13) ;;
            3.14 | 3.15) [ -z "${REQUIRE_LIBP2P:-}" ] || continue ;;
            *) continue ;;
            esac
            if [ "$complete" = no ] || has_venv "$name"; then
                python=$name version=$found
                return
            fi
        done
    done
}

find_build_tools() {
    cc=$(compiler)
    if [ -z "$cc" ] || ! compiles "$cc" . stdlib.h; then
        # The headers cannot be checked without a compiler. Installing them as well does no harm.
        lacks 'a C compiler, the headers of Python and GMP' "gcc libc6-dev libgmp-dev${version:+ python$version-dev}"
        return
    fi
    if [ -n "$python" ]; then
        include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
        compiles "$cc" "$include" Python.h || lacks "the headers of Python $version" "python$version-dev"
    fi
    compiles "$cc" . gmp.h || lacks 'the headers of GMP' libgmp-dev
}

# Inspect the system, and set $python, $missing and $packages.
look() {
    missing='' packages=''
    find_python
    if [ -z "$python" ] && [ -n "${REQUIRE_LIBP2P:-}" ]; then
        lacks 'Python 3.13' 'python3 python3-venv python3-dev'
    elif [ -z "$python" ]; then
        lacks 'Python 3.13 to 3.15' 'python3 python3-venv'
    elif ! has_venv "$python"; then
        lacks "the venv module of Python $version" "python$version-venv"
    fi
    [ -z "${REQUIRE_LIBP2P:-}" ] || find_build_tools
}

look
if [ -n "$missing" ] && command -v apt-get >/dev/null 2>&1 && [ "$(id -u)" = 0 ]; then
    say "Installing $missing: apt-get install $packages"
    # Update the package lists, which may be stale or absent. If apt fails, it prints its own error.
    { apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq -y install --no-install-recommends $packages; } >&2 || true
    look
fi
if [ -n "$missing" ]; then
    if command -v apt-get >/dev/null 2>&1; then
        command="sudo apt-get install -y $packages"
    elif command -v dnf >/dev/null 2>&1; then
        command="sudo dnf install -y python3.13${REQUIRE_LIBP2P:+ python3.13-devel gcc gmp-devel}"
    elif [ "$(uname)" = Darwin ] && [ -n "${REQUIRE_LIBP2P:-}" ]; then
        command='xcode-select --install; brew install python@3.13 gmp && export CPPFLAGS=-I$(brew --prefix)/include LDFLAGS=-L$(brew --prefix)/lib'
    elif [ "$(uname)" = Darwin ]; then
        command='brew install python@3.15'
    else
        command='install them with your package manager'
    fi
    say "Missing: $missing. To install: $command"
    [ -n "$python" ] || say "If your system has no such Python, get one from python.org, uv or pyenv."
    exit 1
fi

case $version in
3.14 | 3.15) missing='an earlier Python' ;;
*) find_build_tools ;;
esac
if [ -z "$missing" ]; then echo with-libp2p; else echo without-libp2p; fi
command -v "$python"
