#!/bin/sh
# Checks the system requirements of a development environment: Python 3.11 to 3.13 with venv, a C compiler, and the
# headers of Python and GMP. The tests use py-libp2p, whose dependency fastecdsa is built from source.
#
# On success, the script prints only the path of the Python to use on stdout. When run as root on a system with apt-get,
# it installs missing packages. Otherwise it prints what is missing and how to install it, and exits with 1.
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

# Inspect the system, and set $python, $version, $missing (a description) and $packages (Debian package names).
look() {
    python='' version='' missing='' packages=''
    # Prefer an older Python that has venv to a newer one that lacks it.
    for complete in yes no; do
        for name in ${PYTHON:-python3.13 python3.12 python3.11 python3}; do
            found=$(version_of "$name")
            case $found in 3.11 | 3.12 | 3.13) ;; *) continue ;; esac
            if [ "$complete" = no ] || has_venv "$name"; then
                python=$name version=$found
                break 2
            fi
        done
    done
    if [ -z "$python" ]; then
        missing='Python 3.11, 3.12 or 3.13' packages='python3 python3-venv python3-dev'
    elif ! has_venv "$python"; then
        missing="the venv module of Python $version" packages="python$version-venv"
    fi
    cc=$(compiler)
    if [ -z "$cc" ] || ! compiles "$cc" . stdlib.h; then
        # The headers cannot be checked without a compiler. Installing them as well does no harm.
        missing="${missing:+$missing, }a C compiler, the headers of Python and GMP"
        packages="${packages:+$packages }gcc libc6-dev libgmp-dev ${version:+python$version-dev}"
        return
    fi
    if [ -n "$python" ]; then
        include=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
        if ! compiles "$cc" "$include" Python.h; then
            missing="${missing:+$missing, }the headers of Python $version"
            packages="${packages:+$packages }python$version-dev"
        fi
    fi
    if ! compiles "$cc" . gmp.h; then
        missing="${missing:+$missing, }the headers of GMP"
        packages="${packages:+$packages }libgmp-dev"
    fi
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
        command='sudo dnf install -y python3.12 python3.12-devel gcc gmp-devel'
    elif [ "$(uname)" = Darwin ]; then
        command='xcode-select --install; brew install python@3.13 gmp && export CPPFLAGS=-I$(brew --prefix)/include LDFLAGS=-L$(brew --prefix)/lib'
    else
        command='install them with your package manager'
    fi
    say "Missing: $missing. To install: $command"
    exit 1
fi
command -v "$python"
