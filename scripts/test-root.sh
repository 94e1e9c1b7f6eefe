#!/bin/sh
# Installs a minimal Debian system with systemd into a directory, for the installation tests to boot.
#
#   test-root.sh DIR
#
# Exit codes: 0 if the system is ready, 3 if it cannot be created. Creating it requires root, debootstrap and a Debian
# mirror.
set -eu

dir=${1:?"usage: test-root.sh DIR"}

say() { printf 'test-root: %s\n' "$*" >&2; }

[ ! -e "$dir/.complete" ] || exit 0
[ "$(id -u)" = 0 ] || { say 'not running as root, so the tests that boot Debian are skipped'; exit 3; }
command -v debootstrap >/dev/null || { say 'debootstrap is not installed, so the tests that boot Debian are skipped'; exit 3; }
# If apt names no Debian mirror by its URL, debootstrap uses its default mirror.
# shellcheck disable=SC2016 # apt expands it
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 2>/dev/null | grep -E '^https?://.*/debian/?$' | head -n 1)
rm -rf --one-file-system "$dir"
mkdir -p "$dir"
log=$(mktemp)
trap 'rm -f "$log"' EXIT
# In its own namespace, a debootstrap that is killed leaves nothing mounted.
if ! unshare --mount debootstrap --variant=minbase \
    --include=systemd,systemd-sysv,dbus,curl,ca-certificates,python3-apt bookworm "$dir" ${mirror:+"$mirror"} >"$log" 2>&1; then
    tail -n 3 "$log" >&2
    rm -rf --one-file-system "$dir"
    say 'debootstrap failed, so the tests that boot Debian are skipped'
    exit 3
fi
# The tests only install local packages, and apt would spend seconds on the package lists at every call.
rm -rf "$dir"/var/cache/apt/archives/*.deb "$dir"/var/lib/apt/lists/*_*
touch "$dir/.complete"
