#!/bin/sh
# Writes Debian's C library for amd64 or arm64 to DIR, in the layout of a root file system, and prints its version.
#
#   fetch-libc.sh ARCHITECTURE DIR
#
# The script uses this machine's apt sources with separate package lists, so it needs no root and changes no settings.
set -eu
umask 022

dir=$(realpath -m "${2:?"usage: fetch-libc.sh ARCHITECTURE DIR"}")
architecture=$1
cd "$(dirname "$0")/../.."
. packaging/release/common.sh
triplet=$(cpu_of "$architecture")-linux-gnu

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p lists/partial cache
set -- -qq -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work/cache" -o Dir::State::Status=/dev/null \
    -o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture" -o Acquire::Languages=none
{ apt-get "$@" update && apt-get "$@" download libc6; } >log 2>&1 ||
    fail "cannot download libc6 for $architecture: $(tail -n 3 log)" \
        'build on Debian, whose mirrors have both architectures'
dpkg-deb --extract libc6_*.deb package

case $architecture in
    amd64) loader=lib64/ld-linux-x86-64.so.2 ;;
    arm64) loader=lib/ld-linux-aarch64.so.1 ;;
esac
copy() { install -D -m 755 "$(find package -type f -path "*/$triplet/${1##*/}")" "$dir/$1"; }
copy "$loader"
for library in $glibc_libraries; do
    copy "lib/$triplet/$library"
done
dpkg-deb --field libc6_*.deb Version
