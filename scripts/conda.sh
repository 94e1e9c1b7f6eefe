#!/bin/sh
# Installs packages from conda-forge into a directory, for tests that need Kubernetes or a newer database than the
# distribution provides.
#
#   conda.sh DIR PACKAGE …
#
# It uses micromamba if that is on the PATH, and never downloads micromamba itself.
#
# Exit codes: 0 if the programs are in DIR/bin, 3 if micromamba is missing or the packages cannot be installed.
set -eu

dir=${1:?"usage: conda.sh DIR PACKAGE …"}
shift
packages=$*

say() { printf 'conda: %s\n' "$*" >&2; }

[ "$(cat "$dir/.complete" 2>/dev/null)" != "$packages" ] || exit 0
if ! command -v micromamba >/dev/null; then
    say "micromamba is not installed, so the tests that need $packages are skipped"
    exit 3
fi
# The tests run the databases as an unprivileged user, who must be able to read the programs.
umask 022
mkdir -p "$(dirname "$dir")"
# The programs contain the absolute path of their directory, so they cannot be installed elsewhere and then moved.
dir=$(cd "$(dirname "$dir")" && pwd -P)/$(basename "$dir")
rm -rf "$dir"
log=$(mktemp)
trap 'rm -f "$log"' EXIT
if ! micromamba create --yes --quiet -p "$dir" --override-channels -c conda-forge "$@" >"$log" 2>&1; then
    tail -n 3 "$log" >&2
    rm -rf "$dir"
    say "$packages cannot be installed, so the tests that need them are skipped"
    exit 3
fi
chmod -R a+rX "$dir"
printf '%s\n' "$packages" >"$dir/.complete"
