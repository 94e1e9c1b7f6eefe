#!/bin/sh
# Creates the fixtures next to this script, which are archives of the data, snapshots and bucket written by a released
# version. The tests in tests/it/released/ open them with the current version.
#
#   tests/released/make.sh COMMIT [KIND]
#
#   (no kind)    servers that run etcd (bb1b1c1)
#   sql          SQLite, PostgreSQL and MariaDB, for datastore/released.rs (47cd121d)
#   backups      two timelines, encrypted and signed snapshots, and SQLite users (892be88e)
#   timelines    timeline records, saved settings and etcd 3.6 data (91174759 and later)
#   defaults     default uploads, a change of the uploader, exported certificates (589f65bc)
#   adopted      an adopted member, with the files of its previous service (a2f35463)
#   fork         a bucket that a server has shared with its clone (a2f35463)
#   marks        the backups of a member that had wrong data, and its mark (922786d1)
#   imported_ca  a server with an organization's intermediate CAs (922786d1)
#   external     the archive of an external etcd (922786d1)
#
# The script builds that commit in a Git worktree under target/, and runs the resulting executable to write the data.
#
# 47cd121d/single-child-branch.db.gz is not created by this script. To recreate it, start a new server on sqlite://,
# put a 3,950-byte value to `key` 99 times, run `etcdctl snapshot save`, and compress the snapshot with gzip.
set -eu
commit=${1:?usage: make.sh COMMIT [KIND]}
case ${2:-} in
'') writer=writes_what_is_kept ;;
sql) writer=writes_the_sql_fixtures ;;
backups | timelines | defaults | adopted | fork | marks | imported_ca | external) writer=$2::writes_the_fixtures ;;
*) echo "make.sh: unknown kind of fixture: $2" >&2; exit 2 ;;
esac
cd "$(dirname "$0")/../.."
# target/released/COMMIT itself holds the executable that `make soak` uses.
tree=target/released/$commit-source
[ -d "$tree" ] || git worktree add --detach "$tree" "$commit"
(cd "$tree" && CARGO_TARGET_DIR=target CARGO_BUILD_BUILD_DIR=target cargo build --locked --features fault-injection)
mkdir -p "tests/released/$commit"
QUORATE_TEST_RELEASED=$PWD/$tree/target/debug/quorate QUORATE_TEST_RELEASED_TO=$PWD/tests/released/$commit \
    scripts/run_tests.py --test it --ignored --show-output "released::$writer"
git worktree remove --force "$tree"
