#!/bin/sh
# Creates the fixtures next to this script, which are archives of the data, snapshots and bucket written by a released
# version. The tests in tests/it/released/ open them with the current version.
#
#   tests/released/make.sh COMMIT            servers that run etcd (bb1b1c1)
#   tests/released/make.sh COMMIT sql        SQLite, PostgreSQL and MariaDB, for datastore/released.rs (47cd121d)
#   tests/released/make.sh COMMIT backups    two timelines, encrypted and signed snapshots, and SQLite users (892be88e)
#   tests/released/make.sh COMMIT timelines  timeline records, saved settings and etcd 3.6 data (91174759 and later)
#   tests/released/make.sh COMMIT defaults   default uploads, a change of the uploader, exported certificates (589f65bc)
#   tests/released/make.sh COMMIT adopted    an adopted member, with the files of its previous service (a2f35463)
#   tests/released/make.sh COMMIT fork       a bucket that a server has shared with its clone (a2f35463)
#
# The script builds that commit in a Git worktree under target/, and runs the resulting executable to write the data.
#
# 47cd121d/single-child-branch.db.gz is not created by this script. To recreate it, start a new server on sqlite://,
# put a 3,950-byte value to `key` 99 times, run `etcdctl snapshot save`, and compress the snapshot with gzip.
set -eu
commit=${1:?usage: make.sh COMMIT [sql|backups|timelines|defaults|adopted|fork]}
case ${2:-} in
'') writer=writes_what_is_kept ;;
sql) writer=writes_the_sql_fixtures ;;
backups | timelines | defaults | adopted | fork) writer=$2::writes_the_fixtures ;;
*) echo "make.sh: unknown kind of fixture: $2" >&2; exit 2 ;;
esac
cd "$(dirname "$0")/../.."
# target/released/COMMIT itself holds the executable that `make soak` uses.
tree=target/released/$commit-source
[ -d "$tree" ] || git worktree add --detach "$tree" "$commit"
(cd "$tree" && CARGO_TARGET_DIR=target CARGO_BUILD_BUILD_DIR=target cargo build --locked --features fault-injection)
mkdir -p "tests/released/$commit"
QUORATE_TEST_RELEASED=$PWD/$tree/target/debug/quorate QUORATE_TEST_RELEASED_TO=$PWD/tests/released/$commit \
    cargo test --locked --features fault-injection --test it -- --ignored --nocapture "released::$writer"
git worktree remove --force "$tree"
