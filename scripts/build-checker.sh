#!/bin/sh
# Builds the checker in tests/robustness, which uses etcd's robustness tests as a library.
#
#   build-checker.sh DIR
#
# Exit codes: 0 if DIR/checker is ready, 3 if it cannot be built on this machine.
set -eu

dir=${1:?"usage: build-checker.sh DIR"}
root=$(cd "$(dirname "$0")/.." && pwd)

say() { printf 'build-checker: %s\n' "$*" >&2; }

# If the installed Go is missing or too old, the go command downloads the version that go.mod asks for.
PATH=$PATH:$root/target/tools/go/bin
export GOTOOLCHAIN=auto
command -v go >/dev/null 2>&1 || { say 'cannot build the checker, because Go is not installed'; exit 3; }
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)
cd "$root/tests/robustness"
if ! GOFLAGS=-buildvcs=false GOWORK=off CGO_ENABLED=0 go build -trimpath -o "$dir/checker" .; then
    # The tests must not run the checker of an earlier commit.
    rm -f "$dir/checker"
    say 'cannot build the checker on this machine'
    exit 3
fi
