#!/bin/sh
# Copies etcd, etcdctl and, if available, etcdutl into a directory, without installing a package or starting a service.
#
#   fetch-etcd.sh any DIR      any supported version, from the first source that has one
#   fetch-etcd.sh 3.5 DIR      a release of that minor version
#   fetch-etcd.sh 3.5.36 DIR   exactly that release
#
# The script tries these sources in order:
#
#   1. etcd's release archive, if QUORATE_ETCD_RELEASE=v3.x.y is set. It is verified against the published checksums.
#   2. PATH.
#   3. This machine's packages. For `any`, only etcd 3.5 will do.
#   4. A build from etcd's Go modules. The versions in packaging/etcd.lock, including the version for `any`, bring their
#      own Go toolchain. Other versions need an installed Go, except for 3.4, which is downloaded.
#
# Releases do not use this script, because packaging/build-etcd.sh builds exactly their pinned versions. With `any`,
# the script warns if the version that it found is older than those.
#
# Exit codes: 0 if etcd and etcdctl are in DIR, 3 if the version is not available on this machine.
# shellcheck disable=SC2317 # the functions are called through done_with
set -eu

wanted=${1:?"usage: fetch-etcd.sh any|VERSION DIR"}
dir=${2:?"usage: fetch-etcd.sh any|VERSION DIR"}
asked=$wanted
packaging=$(dirname "$0")/../packaging

say() { printf 'fetch-etcd: %s\n' "$*" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }

version_of() { "$1" --version 2>/dev/null | sed -n 's/^etcd Version: //p'; }
pinned_versions() { sed -n 's#^go.etcd.io/etcd/server/v3 v\([0-9.]*\) .*#\1#p' "$packaging/etcd.lock" | sort -V; }

suits() { # BINARY
    case $wanted:$(version_of "$1"). in
        any:3.[4-7].* | *:"$wanted".*) true ;;
        *) false ;;
    esac
}

take() { # ETCD ETCDCTL SOURCE
    suits "$1" && [ -x "$2" ] || return 1
    mkdir -p "$dir"
    cp "$1" "$dir/etcd.new" && cp "$2" "$dir/etcdctl.new"
    chmod 755 "$dir/etcd.new" "$dir/etcdctl.new"
    mv "$dir/etcd.new" "$dir/etcd" && mv "$dir/etcdctl.new" "$dir/etcdctl"
    # Versions before 3.5 do not include etcdutl.
    utility=$(dirname "$2")/etcdutl
    [ ! -x "$utility" ] || install -m 755 "$utility" "$dir/etcdutl"
    say "$("$dir/etcd" --version | head -n 1), from $3, in $dir"
}

succeed() {
    found=$(version_of "$dir/etcd")
    # Compare with the pinned release of the same or the next minor version, if there is one.
    pinned=$(pinned_versions | awk -F . -v minor="$(echo "$found" | cut -d . -f 2)" '$2 >= minor { print; exit }')
    if [ "$asked" = any ] && [ -n "$pinned" ] && [ "$(printf '%s\n' "$found" "$pinned" | sort -V | tail -n 1)" != "$found" ]; then
        say "WARNING: etcd $found is older than $pinned and may lack security fixes. For production, use make build."
    fi
    exit 0
}

if [ -x "$dir/etcd" ] && [ -x "$dir/etcdctl" ] && suits "$dir/etcd"; then
    succeed
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT INT TERM

from_path() {
    has etcd && has etcdctl && take "$(command -v etcd)" "$(command -v etcdctl)" PATH
}

from_packages() {
    has apt-get && has dpkg && mkdir "$work/deb" || return 1
    (cd "$work/deb" && apt-get download etcd-server etcd-client) >/dev/null 2>&1 || return 1
    for package in "$work"/deb/*.deb; do
        dpkg -x "$package" "$work/deb/x"
    done
    take "$work/deb/x/usr/bin/etcd" "$work/deb/x/usr/bin/etcdctl" "this machine's packages"
}

from_modules() { # VERSION
    rm -rf "$work/go" && mkdir -p "$work/go" "$work/bin"
    (
        # The commands are chained with &&, because `set -e` does not apply on the left side of `||`.
        cd "$work/go" &&
            printf 'module quorate.invalid/etcd\n\ngo 1.24\n' >go.mod &&
            go get "go.etcd.io/etcd/server/v3@$1" "go.etcd.io/etcd/etcdctl/v3@$1" "go.etcd.io/etcd/etcdutl/v3@$1" &&
            go build -trimpath -ldflags '-s -w' -o "$work/bin/etcd" go.etcd.io/etcd/server/v3 &&
            go build -trimpath -ldflags '-s -w' -o "$work/bin/etcdctl" go.etcd.io/etcd/etcdctl/v3 &&
            go build -trimpath -ldflags '-s -w' -o "$work/bin/etcdutl" go.etcd.io/etcd/etcdutl/v3
    ) >"$work/go.log" 2>&1 || {
        say "cannot build etcd $1: $(tail -n 3 "$work/go.log")"
        return 1
    }
    take "$work/bin/etcd" "$work/bin/etcdctl" "its Go modules"
}

# Tries the three latest patch releases, newest first, because a download can fail and a proxy may list a version
# before it has all of that version's modules.
from_go() { # VERSION
    has go || return 1
    versions=$(cd "$work" && go list -m -versions go.etcd.io/etcd/server/v3 | tr ' ' '\n' | grep -E "^v$1(\.[0-9]+)?\$" | sort -rV | head -n 3)
    for version in $versions; do
        from_modules "$version" && return 0
    done
    return 1
}

from_release() { # VERSION
    has curl || return 1
    case $(uname -m) in
        x86_64) machine=amd64 ;;
        aarch64) machine=arm64 ;;
        *) return 1 ;;
    esac
    base=https://github.com/etcd-io/etcd/releases/download/$1
    archive=etcd-$1-linux-$machine.tar.gz
    curl -fsSL --connect-timeout 10 --max-time 300 -o "$work/$archive" "$base/$archive" || return 1
    curl -fsSL --connect-timeout 10 --max-time 60 -o "$work/SHA256SUMS" "$base/SHA256SUMS" || return 1
    (cd "$work" && grep " $archive\$" SHA256SUMS | sha256sum -c -) >/dev/null || {
        say "checksum mismatch for $archive"
        return 1
    }
    tar -xzf "$work/$archive" -C "$work"
    take "$work/${archive%.tar.gz}/etcd" "$work/${archive%.tar.gz}/etcdctl" "release $1"
}

done_with() { "$@" && succeed; return 0; }

[ -z "${QUORATE_ETCD_RELEASE:-}" ] || done_with from_release "$QUORATE_ETCD_RELEASE"
done_with from_path
# The oldest pinned version can also open the data that an earlier `make run` has written with etcd 3.4 or 3.5.
[ "$wanted" != any ] || wanted=$(pinned_versions | head -n 1 | cut -d . -f 1,2)
done_with from_packages
if pinned_versions | cut -d . -f 1,2 | grep -qxF "$wanted"; then
    done_with "$packaging/build-etcd.sh" "$wanted" "$dir"
elif [ "$wanted" = 3.4 ]; then
    # etcd 3.4 has no Go module for its server. This is the release that Debian 12 packages.
    done_with from_release v3.4.23
else
    done_with from_go "$wanted"
fi
say "etcd $wanted is not available on this machine; install it, or set QUORATE_ETCD_RELEASE=v3.x.y to download a release"
exit 3
