#!/bin/sh
# Builds an RPM from the files and the maintainer scripts of a Debian package, so that both packages behave the same.
#
#   rpm.sh DEB DIR [GZIP-LEVEL [RPM-RELEASE]]
set -eu
umask 022

out=$(realpath -m "${2:?"usage: rpm.sh DEB DIR [GZIP-LEVEL [RPM-RELEASE]]"}")
deb=$(realpath -e "$1")
level=${3:-9}
release=${4:-1}
cd "$(dirname "$0")/../.."
. packaging/release/common.sh
version=$(dpkg-deb --field "$deb" Version)
cpu=$(cpu_of "$(dpkg-deb --field "$deb" Architecture)")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
dpkg-deb --raw-extract "$deb" "$work/SOURCES"
# rpmbuild expands macros in scripts.
sed -i 's/%/%%/g' "$work"/SOURCES/DEBIAN/*
# RPM writes the pre-release 1.0.0-rc.1 as 1.0.0~rc.1.
rpmbuild -bb --target "$cpu-linux" --define "_topdir $work" --define "_dbpath $work/db" \
    --define "quorate_version $(echo "$version" | tr - '~')" --define "quorate_release $release" \
    --define "_binary_payload w$level.gzdio" packaging/release/quorate.spec >"$work/log" 2>&1 ||
    fail "cannot build the RPM: $(tail -n 12 "$work/log")"
install -D -m 644 "$work/RPMS/$cpu"/*.rpm "$out/quorate-$version-$release.$cpu.rpm"
