#!/bin/sh
# Prints the minor versions of etcd that `make run` has to embed to start the server in a data directory, oldest first.
#
#   etcd-for-data.sh DATA-DIRECTORY PINNED-MINOR...
#
# A new cluster gets the last pinned version. Existing data keeps its version, and also gets the later pinned versions.
set -eu

data=${1:?"usage: etcd-for-data.sh DATA-DIRECTORY PINNED-MINOR..."}
shift
newest=$(printf '%s\n' "$@" | tail -n 1)

recorded=$(sed -n 's/.*"etcd_version": *"\(3\.[0-9]*\)\..*/\1/p' "$data/server/cluster.json" 2>/dev/null | head -n 1)
if [ -e "$data/server/db/etcd/member/state.db" ]; then
    # quorate serves a SQL datastore itself.
    recorded=$newest
elif [ -z "$recorded" ] && [ -e "$data/server/db/etcd/member/snap/db" ]; then
    recorded=$1
fi

if [ "${recorded:-$newest}" = "$newest" ]; then
    echo "$newest"
elif printf '%s\n' "$@" | grep -qxF "$recorded"; then
    echo "$*"
else
    echo "$recorded"
fi
