#!/bin/sh
# Prints the number of compilers that fit into this machine's memory, but no more than it has CPUs, and at least 1.
#
#   jobs.sh MIB-PER-JOB
#
# The memory limit of a container or a systemd unit counts too. If CARGO_BUILD_JOBS is set, the script prints that.
set -eu

per_job=${1:?"usage: jobs.sh MIB-PER-JOB"}
root=${QUORATE_TEST_SYSTEM_ROOT:-}

if [ -n "${CARGO_BUILD_JOBS:-}" ]; then
    echo "$CARGO_BUILD_JOBS"
    exit 0
fi

# Prints each limit in bytes. A cgroup without a limit has the word `max`, or a huge number in version 1.
limits() {
    awk '$1 == "MemTotal:" { printf "%.0f\n", $2 * 1024 }' "$root/proc/meminfo"
    cat "$root/sys/fs/cgroup/memory/memory.limit_in_bytes" || true

    group=$(sed -n 's/^0:://p' "$root/proc/self/cgroup")
    while :; do
        cat "$root/sys/fs/cgroup$group/memory.max" || true
        [ "$group" != "${group%/*}" ] || break
        group=${group%/*}
    done
}

cpus=$(nproc)
memory=$(limits 2>/dev/null | grep -x '[0-9][0-9]*' | sort -n | head -n 1)
[ -n "$memory" ] || { echo "$cpus" && exit 0; }

jobs=$((memory / 1048576 / per_job))
[ "$jobs" -le "$cpus" ] || jobs=$cpus
[ "$jobs" -ge 1 ] || jobs=1
echo "$jobs"
