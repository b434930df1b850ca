#!/bin/sh
# Checks the system requirements of a development environment. Only Python 3.15 with venv is required.
#
# If REQUIRE_LIBP2P is set, the tools that build py-libp2p's dependencies are required too: a C compiler, pkg-config, and
# the headers of Python, GMP and libffi.
#
# On success, the script prints the path of the Python to use. When run as root on a system with apt-get, it installs the
# required packages that are missing. Otherwise it prints what is missing and how to install it, and exits with 1.
set -eu

version=3.15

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

# Set $python. Prefer a Python that has venv to one that lacks it.
find_python() {
    python=''
    for complete in yes no; do
        for name in ${PYTHON:-python$version python3}; do
            if [ "$(version_of "$name")" = "$version" ] && { [ "$complete" = no ] || has_venv "$name"; }; then
                python=$name
                return
            fi
        done
    done
}

find_build_tools() {
    command -v pkg-config >/dev/null 2>&1 || lacks pkg-config pkg-config
    cc=$(compiler)
    if [ -z "$cc" ] || ! compiles "$cc" . stdlib.h; then
        # The headers cannot be checked without a compiler. Installing them as well does no harm.
        lacks 'a C compiler, the headers of Python, GMP and libffi' "gcc libc6-dev libgmp-dev libffi-dev python$version-dev"
        return
    fi
    if [ -n "$python" ]; then
        include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
        compiles "$cc" "$include" Python.h || lacks "the headers of Python $version" "python$version-dev"
    fi
    compiles "$cc" . gmp.h || lacks 'the headers of GMP' libgmp-dev
    compiles "$cc" . ffi.h || lacks 'the headers of libffi' libffi-dev
}

# Inspect the system, and set $python, $missing and $packages.
look() {
    missing='' packages=''
    find_python
    if [ -z "$python" ]; then
        lacks "Python $version" "python$version python$version-venv"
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
        command="sudo dnf install -y python$version${REQUIRE_LIBP2P:+ python$version-devel gcc gmp-devel libffi-devel pkgconf}"
    elif [ "$(uname)" = Darwin ] && [ -n "${REQUIRE_LIBP2P:-}" ]; then
        command='xcode-select --install; brew install gmp libffi pkgconf && export CPPFLAGS=-I$(brew --prefix)/include LDFLAGS=-L$(brew --prefix)/lib'
    elif [ "$(uname)" = Darwin ]; then
        command="brew install python@$version"
    else
        command='install them with your package manager'
    fi
    say "Missing: $missing. To install: $command"
    [ -n "$python" ] || say "If your system has no such Python, get one from python.org, uv or pyenv."
    [ -n "$python" ] || [ -z "${PYTHON:-}" ] || say "$PYTHON is not Python $version. If it belongs to .venv, remove that folder."
    exit 1
fi

command -v "$python"
