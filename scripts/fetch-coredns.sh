#!/bin/sh
# Builds CoreDNS and its etcd plugin from the Go module. `make soak` uses it to serve records from a quorate cluster.
#
#   fetch-coredns.sh DIR
#
# Exit codes: 0 if DIR/coredns is ready, 3 if CoreDNS cannot be built on this machine.
set -eu

dir=${1:?"usage: fetch-coredns.sh DIR"}
version=${COREDNS_VERSION:-v1.15.0}

say() { printf 'fetch-coredns: %s\n' "$*" >&2; }

[ ! -x "$dir/coredns" ] || exit 0
command -v go >/dev/null 2>&1 || { say 'cannot build CoreDNS, because Go is not installed'; exit 3; }
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT INT TERM
cd "$work"
printf 'module example.com/coredns\n\ngo 1.27\n' >go.mod
# Build the unmodified server, with only the plugins that this test needs.
cat >main.go <<'MAIN'
package main

import (
	_ "github.com/coredns/coredns/core/dnsserver"
	"github.com/coredns/coredns/coremain"
	_ "github.com/coredns/coredns/plugin/errors"
	_ "github.com/coredns/coredns/plugin/etcd"
)

func main() { coremain.Run() }
MAIN
if go get "github.com/coredns/coredns@$version" && go mod tidy && CGO_ENABLED=0 go build -trimpath -ldflags '-s -w' -o "$dir/coredns" .; then
    say "built CoreDNS $version from its Go module in $dir"
else
    say 'cannot build CoreDNS on this machine'
    exit 3
fi
