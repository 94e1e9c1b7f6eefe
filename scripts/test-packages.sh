#!/bin/sh
# Downloads Debian packages, with the dependencies that the system of test-root.sh lacks, for a test to install on that
# system. Nothing is installed or unpacked on this machine.
#
#   test-packages.sh ROOT DIR PACKAGE …
#
# Exit codes: 0 if the packages are in DIR, 3 if the system, apt or the package mirror is unavailable.
set -eu

usage='usage: test-packages.sh ROOT DIR PACKAGE …'
root=$(readlink -m "${1:?$usage}")
dir=$(readlink -m "${2:?$usage}")
shift 2

unavailable() { printf 'test-packages: %s, so the tests that install these packages are skipped\n' "$*" >&2; exit 3; }

[ -e "$root/.complete" ] || unavailable "there is no Debian system in $root"
command -v apt-get >/dev/null || unavailable 'apt-get is not installed'
# A newer system may lack other dependencies.
[ "$(cat "$dir/.complete" 2>/dev/null)" != "$*" ] || [ -n "$(find "$root/.complete" -newer "$dir/.complete")" ] || exit 0
# Work next to DIR, so that a single rename puts the result in place.
work=$(mktemp -d "$dir.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
mkdir -p "$work/lists/partial" "$work/none" "$work/new/partial"

# This machine may run another release, so apt uses the sources, keys and installed packages of the test system.
apt_for_root() {
    apt-get -q -o "Dir::Etc::SourceList=$root/etc/apt/sources.list" -o "Dir::Etc::SourceParts=$work/none" \
        -o "Dir::Etc::TrustedParts=$root/etc/apt/trusted.gpg.d" -o "Dir::State=$work" -o "Dir::Cache=$work" \
        -o "Dir::State::status=$root/var/lib/dpkg/status" -o "Dir::Cache::Archives=$work/new" \
        -o Debug::NoLocking=true "$@" >>"$work/log" 2>&1
}

if ! apt_for_root update || ! apt_for_root install --download-only --no-install-recommends --yes "$@"; then
    tail -n 3 "$work/log" >&2
    unavailable "cannot download $*"
fi
rm -rf "$work/new/partial" "$dir"
echo "$*" >"$work/new/.complete"
mv "$work/new" "$dir"
