#!/bin/sh
# Builds the release artifacts from an executable: a tarball, a Debian package, and their checksums. On a
# distribution without apt, it leaves out the package.
#
#   dist.sh EXECUTABLE DIR [GZIP-LEVEL]
#
# The output is reproducible, because timestamps come from SOURCE_DATE_EPOCH, root owns all files, and entries are
# sorted.
#
# `make release` sets these variables to package an executable that was built for other systems:
#
#   DIST_ARCHITECTURE       The executable's architecture, amd64 or arm64.
#   DIST_NATIVE_EXECUTABLE  A build that runs on this machine, to write the completions and manual pages.
#   DIST_GLIBC              The version of glibc that the package requires.
#   STRIP                   A strip for the executable's architecture.
set -eu

executable=${1:?"usage: dist.sh EXECUTABLE DIR"}
out=${2:?"usage: dist.sh EXECUTABLE DIR"}
level=${3:-}
cd "$(dirname "$0")/.."

say() { printf 'dist: %s\n' "$*" >&2; }

: "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct 2>/dev/null || echo 1735689600)}"
export SOURCE_DATE_EPOCH LC_ALL=C TZ=UTC
umask 022

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
case $(uname -m) in
    x86_64) machine=amd64 ;;
    aarch64) machine=arm64 ;;
    *) machine=$(uname -m) ;;
esac
machine=${DIST_ARCHITECTURE:-$machine}

stage=target/dist/stage
rm -rf "$stage"
mkdir -p "$stage" "$out"
# The installation commands use wildcards, which must not match the artifacts of another version.
rm -f "$out"/quorate-*-linux-"$machine".tar.gz "$out"/quorate_*_"$machine".deb
cp "$executable" "$stage/quorate"
"${STRIP:-strip}" "$stage/quorate"
chmod 755 "$stage/quorate"
native=${DIST_NATIVE_EXECUTABLE:-$stage/quorate}
for shell in bash zsh fish; do
    "$native" completion "$shell" >"$stage/quorate.$shell"
done
"$native" man "$stage/man"
sed 's|/usr/local/bin/quorate|/usr/bin/quorate|' systemd/quorate-server.service >"$stage/quorate-server.service"
# The package creates this user in packaging/debian/postinst.
sed 's/^# etcd-user: quorate$/etcd-user: quorate/' config.yaml.example >"$stage/config.yaml"

site=$stage/site
packaging/docs.sh "$site" 2>"$stage/docs.log" || { cat "$stage/docs.log" >&2; exit 1; }

# Copies the documentation in a layout that keeps the links between pages working in both the archive and the package.
pages() { # DIR
    mkdir -p "$1/docs" "$1/tests" "$1/packaging"
    cp README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md LICENSE config.yaml.example "$1/"
    cp -r systemd "$1/"
    cp -r docs/. "$1/docs/"
    packaging/moved-pages.sh markdown "$1/docs"
    cp -r "$site" "$1/manual"
    cp tests/README.md "$1/tests/"
    cp -rL packaging/monitoring "$1/monitoring"
    cp -rL packaging/distributions packaging/helm packaging/kubernetes "$1/packaging/"
    mkdir "$1/packaging/container"
    cp packaging/container/compose*.yaml packaging/container/env.example "$1/packaging/container/"
}

name=quorate-$version-linux-$machine
tree=$stage/$name
mkdir "$tree"
pages "$tree"
cp "$stage/quorate" systemd/quorate-server.service packaging/install.sh packaging/uninstall.sh \
    packaging/needrestart.conf "$tree/"
tar --mode=u=rwX,go=rX --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" --format=ustar -C "$stage" -cf - "$name" |
    gzip -n ${level:+"-$level"} >"$out/$name.tar.gz"

# Writes the checksums of the files, and reports their sizes.
finish() { # FILE...
    (cd "$out" && sha256sum "$@" >SHA256SUMS)
    say "$(cd "$out" && du -h "$@" | tr "\n\t" "  ")"
}

# Even if dpkg is installed, it does not know the libraries of another distribution.
if ! command -v apt-get >/dev/null; then
    say "this system has no apt, so only the tarball is built"
    finish "$name.tar.gz"
    exit 0
fi

package=quorate_${version}_$machine.deb
tree=$stage/package
pages "$tree/usr/share/doc/quorate"
install -D -m 644 LICENSE "$tree/usr/share/doc/quorate/copyright"
install -D -m 755 "$stage/quorate" "$tree/usr/bin/quorate"
install -D -m 644 "$stage/quorate-server.service" "$tree/usr/lib/systemd/system/quorate-server.service"
install -D -m 644 "$stage/config.yaml" "$tree/usr/share/quorate/config.yaml"
install -m 644 packaging/distributions/*.yaml "$tree/usr/share/quorate/"
install -D -m 644 "$stage/quorate.bash" "$tree/usr/share/bash-completion/completions/quorate"
install -D -m 644 "$stage/quorate.zsh" "$tree/usr/share/zsh/vendor-completions/_quorate"
install -D -m 644 "$stage/quorate.fish" "$tree/usr/share/fish/vendor_completions.d/quorate.fish"
mkdir -p "$tree/usr/share/man/man1" "$tree/DEBIAN"
gzip -n -9 "$stage"/man/*.1
cp "$stage"/man/*.1.gz "$tree/usr/share/man/man1/"
install -m 755 packaging/debian/* "$tree/DEBIAN/"
# As a conffile, the override stays deleted if the operator deletes it, and stays in place during a downgrade.
install -D -m 644 packaging/needrestart.conf "$tree/etc/needrestart/conf.d/quorate.conf"
echo /etc/needrestart/conf.d/quorate.conf >"$tree/DEBIAN/conffiles"
if [ -n "${DIST_GLIBC:-}" ]; then
    # dpkg-shlibdeps would require glibc 2.34 even for an executable that was linked against an older version.
    libraries="libc6 (>= $DIST_GLIBC)"
else
    # dpkg-shlibdeps must be run in a package source tree.
    mkdir -p "$stage/source/debian"
    printf 'Source: quorate\n\nPackage: quorate\nArchitecture: any\n' >"$stage/source/debian/control"
    # Prefer the distribution's libraries to those of a compiler that was installed without a package.
    packaged=/lib/$(uname -m)-linux-gnu
    libraries=$(cd "$stage/source" && dpkg-shlibdeps -l"$packaged" -O -e ../quorate 2>log) ||
        { cat "$stage/source/log" >&2; exit 1; }
    libraries=${libraries#shlibs:Depends=}
fi
cat >"$tree/DEBIAN/control" <<CONTROL
Package: quorate
Version: $version
Architecture: $machine
Section: database
Priority: optional
Maintainer: The quorate authors
Depends: $libraries, passwd
Suggests: etcd-client
Installed-Size: $(find "$tree" -type f -printf '%s\n' | awk '{ sum += $1 } END { print int(sum / 1024) + 1 }')
Description: runs etcd on one or several servers
 quorate issues TLS certificates, joins servers with a token, saves verified
 snapshots to disk and S3, and recovers the cluster after data or quorum loss.
 It is a single executable that includes etcd.
CONTROL
find "$tree" -type d -exec chmod 755 {} +
find "$tree" -newermt "@$SOURCE_DATE_EPOCH" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
# gzip is enough, because the largest part of the package is the embedded etcd, which is already compressed.
dpkg-deb --root-owner-group -Zgzip ${level:+"-z$level"} --build "$tree" "$out/$package" >/dev/null

finish "$name.tar.gz" "$package"
