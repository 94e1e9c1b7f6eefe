#!/bin/sh
# Extracts programs that the tests need from the distribution's packages into a directory. The packages are not
# installed, so no service is started.
#
#   unpack.sh DIR 'PROGRAM …' PACKAGE …
#
# Package names differ between releases, so packages that do not exist are skipped. The script succeeds if every
# PROGRAM runs. Shared libraries are extracted to DIR/lib.
#
# Exit codes: 0 if the programs are in DIR, 3 if apt, a required package or the package mirror is unavailable.
set -eu

dir=${1:?"usage: unpack.sh DIR 'PROGRAM …' PACKAGE …"}
programs=$2
shift 2

say() { printf 'unpack: %s\n' "$*" >&2; }

[ "$(cat "$dir/.complete" 2>/dev/null)" != "$programs: $*" ] || exit 0
if ! command -v apt-get >/dev/null || ! command -v dpkg-deb >/dev/null; then
    say "apt-get or dpkg-deb is not installed, so the tests that need $programs are skipped"
    exit 3
fi
mkdir -p "$(dirname "$dir")"
# Work next to DIR, so that a single rename puts the result in place.
work=$(mktemp -d "$dir.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM

download() {
    for package in "$@"; do
        (cd "$work" && apt-get -q download "$package") >>"$work/log" 2>&1 || true
    done
    ls "$work"/*.deb >/dev/null 2>&1
}

# Some programs fail after printing their help. Only the exit codes from 126 mean that a program could not be loaded.
runs() { LD_LIBRARY_PATH="$work/new/lib" "$1" --help >/dev/null 2>&1 || [ $? -lt 126 ]; }

if ! download "$@" && ! { apt-get -q update >/dev/null 2>&1 && download "$@"; }; then
    tail -n 1 "$work/log" >&2
    say "cannot download any of the packages, so the tests that need $programs are skipped"
    exit 3
fi
mkdir "$work/new" "$work/new/lib"
chmod 755 "$work/new"
for package in "$work"/*.deb; do
    dpkg-deb -x "$package" "$work/packages"
done
find "$work/packages" -name 'lib*.so*' -exec mv -t "$work/new/lib" {} +
for program in $programs; do
    found=$(find "$work/packages" -path "*/*bin/$program" -o -path "*/usr/lib/*/$program" -type f | head -n 1)
    if [ -z "$found" ] || ! runs "$found"; then
        say "$program is missing or does not run on this machine, so the tests that need it are skipped"
        exit 3
    fi
    mv "$found" "$work/new/$program"
done
echo "$programs: $*" >"$work/new/.complete"
rm -rf "$dir"
mv "$work/new" "$dir"
