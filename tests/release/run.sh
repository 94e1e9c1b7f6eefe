#!/usr/bin/env bash
# Tests the files that `make release` built. `make soak-release` installs the tools and runs this script.
#
#   run.sh DIR [TEST...]
#
# A test is a function whose name starts with test_. Each test has its own mount, network and PID namespaces, so it
# cannot reach other machines or leave a process behind. A test that lacks a tool is reported as skipped, which
# counts as a failure if the test was named.
set -euo pipefail

releases=$(realpath -e "${1:?"usage: run.sh DIR [TEST...]"}")
shift
cd "$(dirname "$0")/../.."
if [ "$(id -u) $(uname -m)" != '0 x86_64' ]; then
    echo 'SKIPPED: the release tests need root on amd64'
    exit $(($# > 0))
fi
tests=("$@")
[ $# != 0 ] || mapfile -t tests < <(sed -n 's/^test_\([a-z0-9_]*\)() .*/\1/p' tests/release/*.sh)

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/work"
result=0
for test in "${tests[@]}"; do
    file=$(grep -l "^test_$test() " tests/release/*.sh) || { echo "unknown test $test" >&2 && exit 2; }
    isolate=(unshare --mount --net --pid --fork --kill-child --mount-proc)
    # A user namespace has its own binfmt_misc, so registering qemu does not affect the machine.
    [[ $test != arm64_* ]] || isolate+=(--map-root-user)
    began=$SECONDS code=0
    RELEASES=$releases WORK=$scratch/work timeout --foreground --signal KILL 1800 "${isolate[@]}" \
        bash -euxo pipefail -c ". $file; set_up; test_$test" </dev/null >"$scratch/log" 2>&1 || code=$?
    case $code in
        0) echo "ok       $test ($((SECONDS - began)) s)" ;;
        77)
            echo "SKIPPED  $test: $(sed -n 's/^skipped: //p' "$scratch/log")"
            [ $# = 0 ] || result=1
            ;;
        *)
            tail -n 60 "$scratch/log"
            echo "FAILED   $test"
            result=1
            ;;
    esac
done
exit $result
