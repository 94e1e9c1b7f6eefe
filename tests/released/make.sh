#!/bin/sh
# Makes the archives next to this script: data, snapshots and a bucket, written by a released version. The tests of tests/it/released.rs open
# them with the present one.
#
#   tests/released/make.sh COMMIT        servers with an etcd
#   tests/released/make.sh COMMIT sql    SQLite, PostgreSQL and MariaDB, for tests/it/datastore/released.rs
#
# Builds the executable of that commit in a work tree below target/, and lets it write.
#
# 47cd121d/single-child-branch.db.gz is not made here. It is `etcdctl snapshot save` of a new server on sqlite:// after 99 puts of 3,950 bytes
# to `key`, compressed with gzip.
set -eu
commit=$(git rev-parse --short=7 "${1:?usage: make.sh COMMIT [sql]}")
writer=writes_what_is_kept
[ "${2:-}" != sql ] || writer=writes_the_sql_fixtures
cd "$(dirname "$0")/../.."
tree=target/released/$commit
[ -d "$tree" ] || git worktree add --detach "$tree" "$commit"
(cd "$tree" && cargo build --locked --features fault-injection)
mkdir -p "tests/released/$commit"
QUORATE_TEST_RELEASED=$PWD/$tree/target/debug/quorate QUORATE_TEST_RELEASED_TO=$PWD/tests/released/$commit \
    cargo test --locked --features fault-injection --test it -- --ignored --nocapture "released::$writer"
git worktree remove --force "$tree"
