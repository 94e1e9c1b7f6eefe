#!/bin/sh
# Builds the etcd release that packaging/etcd.lock pins for a minor version, with its etcdctl and etcdutl.
#
#   build-etcd.sh 3.6 DIR [ARCHITECTURE]
#
# The script builds from etcd's Go modules with the pinned Go toolchain, which it downloads into target/tools/go. It
# never uses another release or an installed etcd. DIR is left as it is if it was built from the same pins.
# ARCHITECTURE is amd64 or arm64, and defaults to this machine's. Use a separate DIR for each architecture.
#
# Exit codes: 0 if the programs are in DIR, 1 if they cannot be built or a checksum does not match.
set -eu

minor=${1:?"usage: build-etcd.sh MINOR DIR"}
dir=${2:?"usage: build-etcd.sh MINOR DIR"}
root=$(cd "$(dirname "$0")/.." && pwd)
lock=${QUORATE_TEST_ETCD_LOCK:-$root/packaging/etcd.lock}

say() { printf 'build-etcd: %s\n' "$*" >&2; }
fail() { say "$*" && exit 1; }
pins() { tr -d '\r' <"$lock"; }
version_of() { "$1" --version 2>/dev/null | sed -n 's/^etcd Version: //p'; }

version=$(pins | awk -v prefix="v$minor." '$1 == "go.etcd.io/etcd/server/v3" && index($2, prefix) == 1 { print $2 }')
[ "$(echo "$version" | wc -w)" = 1 ] || fail "$lock must pin exactly one release of etcd $minor"
case $(uname -m) in
    x86_64) machine=amd64 ;;
    aarch64) machine=arm64 ;;
    *) machine=$(uname -m) ;;
esac
architecture=${3:-$machine}
toolchain=$(pins | grep "^golang.org/toolchain .*\.linux-$machine ") || fail "$lock pins no Go toolchain for $machine"
modules=$(pins | awk -v version="$version" '$2 == version')

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT INT TERM

# Prints the pins and the checksums of the programs, so that a change to either causes a new build.
stamp() { printf '%s\n' "$modules" "$toolchain" && (cd "$dir" && sha256sum etcd etcdctl etcdutl); }
if [ -f "$dir/built-from" ] && stamp 2>/dev/null | cmp -s - "$dir/built-from"; then
    exit 0
fi

# A go.sum checksum is the SHA-256 of the sorted list of the files' SHA-256 digests, in base64.
install_go() { # VERSION CHECKSUM
    proxy=$(printf '%s\n' "${GOPROXY:-}" | sed -n 's#^\(https\{0,1\}://[^,|]*\).*#\1#p')
    url=${proxy:-https://proxy.golang.org}/golang.org/toolchain/@v/$1.zip
    curl -fsSL --retry 3 --connect-timeout 10 --max-time 600 -o "$work/go.zip" "$url" || fail "cannot download $url"
    unzip -q "$work/go.zip" -d "$work/toolchain"
    found=$(cd "$work/toolchain" && find golang.org -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
    pinned=$(printf %s "${2#h1:}" | base64 -d | od -An -v -tx1 | tr -d ' \n')
    [ "${found%% *}" = "$pinned" ] || fail "the checksum of $url does not match $lock"
    unpacked=$work/toolchain/golang.org/toolchain@$1
    # A module's archive has no file modes, and calls go.mod files _go.mod.
    chmod -R +x "$unpacked/bin" "$unpacked/pkg/tool"
    find "$unpacked" -name _go.mod -execdir cp _go.mod go.mod \;
    echo "$toolchain" >"$unpacked/built-from"
    rm -rf "$goroot" && mkdir -p "$(dirname "$goroot")" && mv "$unpacked" "$goroot"
}

goroot=$root/target/tools/go
mkdir -p "$root/target/tools"
(
    # Several versions may be built at once.
    flock --timeout 900 9 || fail "another build is still installing Go in $goroot"
    # shellcheck disable=SC2086 # the three fields of the line
    [ "$(cat "$goroot/built-from" 2>/dev/null)" = "$toolchain" ] || install_go ${toolchain#* }
) 9<"$root/target/tools"

go() { GOROOT=$goroot GOTOOLCHAIN=local GOFLAGS=-buildvcs=false GOWORK=off CGO_ENABLED=0 "$goroot/bin/go" "$@"; }
export GOARCH="$architecture"
say "building etcd ${version#v} for $architecture, which takes a few minutes"
mkdir "$work/module" "$work/bin"
(
    cd "$work/module"
    printf 'module quorate.invalid/etcd\n\ngo 1.24\n' >go.mod
    # The go command rejects a module that does not match this file.
    echo "$modules" >go.sum
    base=go.etcd.io/etcd
    # The commands are chained with &&, because `set -e` does not apply on the left side of `||`.
    go get "$base/server/v3@$version" "$base/etcdctl/v3@$version" "$base/etcdutl/v3@$version" &&
        go build -trimpath -ldflags '-s -w' -o "$work/bin/etcd" "$base/server/v3" &&
        go build -trimpath -ldflags '-s -w' -o "$work/bin/etcdctl" "$base/etcdctl/v3" &&
        go build -trimpath -ldflags '-s -w' -o "$work/bin/etcdutl" "$base/etcdutl/v3"
) >"$work/go.log" 2>&1 || fail "cannot build etcd $version: $(tail -n 12 "$work/go.log")"
unpinned=$(grep "^go.etcd.io/etcd/.* $version h1:" "$work/module/go.sum" | grep -vxF "$modules" || true)
[ -z "$unpinned" ] || fail "etcd $version needs modules that $lock does not pin. Add these lines:
$unpinned"
if [ "$architecture" = "$machine" ] && [ "v$(version_of "$work/bin/etcd")" != "$version" ]; then
    fail "the etcd that was built does not report version $version"
fi

mkdir -p "$dir"
for program in etcd etcdctl etcdutl; do
    install -m 755 "$work/bin/$program" "$dir/$program.new"
    mv "$dir/$program.new" "$dir/$program"
done
stamp >"$dir/built-from"
say "etcd ${version#v} is in $dir"
