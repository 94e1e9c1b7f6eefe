#!/bin/sh
# Builds kine, the SQL datastore that k3s uses, from its Go module. `make bench` compares quorate with kine,
# and `make soak` imports a database that kine has written.
#
#   fetch-kine.sh DIR
#
# The build uses the same C flags and build tags as kine's own releases.
#
# Exit codes: 0 if DIR/kine is ready, 3 if kine cannot be built on this machine.
set -eu

dir=${1:?"usage: fetch-kine.sh DIR"}
version=${KINE_VERSION:-v0.17.8}

say() { printf 'fetch-kine: %s\n' "$*" >&2; }

[ ! -x "$dir/kine" ] || exit 0
command -v go >/dev/null 2>&1 || { say 'cannot build kine, because Go is not installed'; exit 3; }
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT INT TERM
cd "$work"
printf 'module example.com/kine\n\ngo 1.27\n' >go.mod
tags=nats,sqlite_unlock_notify,sqlite_vtable,sqlite_stat4,sqlite_preupdate_hook,sqlite_math_functions,sqlite_dbstat,sqlite_column_metadata
flags=-O2
for one in ENABLE_COLUMN_METADATA ENABLE_DBPAGE_VTAB ENABLE_DBSTAT_VTAB ENABLE_MATH_FUNCTIONS ENABLE_MEMORY_MANAGEMENT ENABLE_STAT4 \
    ENABLE_UNLOCK_NOTIFY LIKE_DOESNT_MATCH_BLOBS THREADSAFE=1 DEFAULT_MEMSTATUS=0 WITHOUT_ZONEMALLOC; do
    flags="$flags -DSQLITE_$one"
done
if go get "github.com/k3s-io/kine@$version" &&
    CGO_ENABLED=1 CGO_CFLAGS=$flags go build -trimpath -ldflags '-s -w' -tags "$tags" -o "$dir/kine" github.com/k3s-io/kine; then
    say "built kine $version from its Go module in $dir"
else
    say 'cannot build kine on this machine'
    exit 3
fi
