#!/bin/sh
# Installs packages from PyPI into a virtual environment.
#
#   pypi.sh DIR REQUIREMENT …
#
# Exit codes: 0 if the programs are in DIR/bin, 3 if Python 3, its venv module or the package index is unavailable.
set -eu

# The programs contain the path of their directory, so it must not lead through a link that may be removed.
dir=$(realpath -m "${1:?"usage: pypi.sh DIR REQUIREMENT …"}")
shift

unavailable() {
    rm -rf "$dir"
    printf 'pypi: %s\n' "$*" >&2
    exit 3
}

# Tests run the programs as other users, who may be unable to follow a link in this user's home directory.
python=$(python3 -c 'import os, sys; print(os.path.realpath(sys.executable))') || unavailable 'Python is not installed'

[ "$(cat "$dir/.complete" 2>/dev/null)" != "$python $*" ] || exit 0
rm -rf "$dir"
"$python" -m venv "$dir" >/dev/null 2>&1 ||
    unavailable 'cannot create a virtual environment; install python3-venv'
# The tests import few of the modules, so compiling all of them would take most of the time.
log=$("$dir/bin/pip" install --quiet --no-compile --disable-pip-version-check "$@" 2>&1) ||
    unavailable "cannot install $*: $(printf '%s\n' "$log" | tail -n 3)"
printf '%s\n' "$python $*" >"$dir/.complete"
