#!/bin/sh
# An isolated host with podman, podman-compose and Milvus, for the tests of the image and the Compose files.
#
#   test-host.sh tools TOOLS          downloads the programs into the directory TOOLS, without installing them
#   test-host.sh serve TOOLS STATE    prints "ready", and keeps the host running until standard input is closed
#   test-host.sh run STATE COMMAND…   runs a command on the host
#
# STATE is the absolute path of an empty directory outside /run and /var. The host has its own network, mount, PID, IPC,
# UTS and cgroup namespaces, and no route to anything else. It sees one empty cgroup, and can only change the kernel's
# settings for its own network. When it ends, so do all of its containers. Its containers reach it at 192.0.2.1.
# It needs root and util-linux 2.38 or later.
#
# Exit codes: 0 on success, 3 if the programs are not available or this machine cannot run the host.
set -eu

self=$(readlink -f "$0")
address=192.0.2.1

say() { printf 'test-host: %s\n' "$*" >&2; }
unavailable() { say "$*, so the tests of the Compose files are skipped"; exit 3; }

tools() {
    mkdir -p "$1"
    tools=$(readlink -f "$1")
    [ ! -e "$tools/.complete" ] || return 0
    # The packages of buildah and iptables, which must be installed, provide the other libraries and podman's defaults.
    for program in buildah iptables; do
        command -v $program >/dev/null || unavailable "$program is not installed"
    done
    programs='podman conmon crun netavark aardvark-dns'
    # shellcheck disable=SC2086 # each program has a package of the same name
    "$(dirname "$self")/unpack.sh" "$tools/podman" "$programs" $programs libyajl2
    # Milvus 2.3 has no packages for a current Python, so use the system's.
    /usr/bin/python3 -m venv --clear "$tools/pypi" >/dev/null 2>&1 || unavailable 'python3-venv is not installed'
    # The package milvus has the whole Milvus server. Its client needs older versions of setuptools and marshmallow.
    "$tools/pypi/bin/pip" install --quiet --disable-pip-version-check 'podman-compose>=1.6,<2' milvus==2.3.5 \
        pymilvus==2.3.7 'setuptools<80' 'marshmallow<4' || unavailable 'cannot install podman-compose and Milvus'
    touch "$tools/.complete"
}

configure() {
    cat >"$state/containers.conf" <<END
[containers]
cgroups = "disabled"
log_driver = "k8s-file"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[network]
network_backend = "netavark"
[engine]
runtime = "crun"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
conmon_path = ["$tools/podman/conmon"]
helper_binaries_dir = ["$tools/podman"]
[engine.runtimes]
crun = ["$tools/podman/crun"]
END
    cat >"$state/storage.conf" <<END
[storage]
driver = "overlay"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
END
    mkdir "$state/var-lib" "$state/var-tmp" "$state/etc" "$state/etc-work" "$state/bin"
    ln -s "$tools/podman/podman" "$tools/podman/crun" "$tools/pypi/bin/podman-compose" "$state/bin/"
}

# Runs as PID 1 of the host. When it ends, the kernel ends every other process and drops the mounts and the network.
init() {
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    mount -t sysfs -o ro sysfs /sys
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs /run
    mount -t tmpfs tmpfs /dev/shm
    mount --bind "$state/var-lib" /var/lib
    mount --bind "$state/var-tmp" /var/tmp
    mount -t overlay -o "lowerdir=/etc,upperdir=$state/etc,workdir=$state/etc-work" overlay /etc
    cp "$state/containers.conf" "$state/storage.conf" /etc/containers/
    rm -f /etc/resolv.conf
    # Without this line, podman would configure public name servers.
    echo "nameserver $address" >/etc/resolv.conf
    # podman does not pass LD_LIBRARY_PATH on to crun.
    echo "$tools/podman/lib" >/etc/ld.so.conf.d/podman.conf
    ldconfig -X -i
    mount --make-rshared /
    ip link set lo up
    ip address add "$address/32" dev lo
    echo ready
    # A shell reaps the orphans of the namespace while it waits for a command.
    cat >/dev/null
}

# The commands that `run` has started leave the cgroup shortly after the host has ended.
remove_cgroup() {
    for _ in $(seq 300); do
        ! grep -qx 'populated 0' "$cgroup/cgroup.events" || break
        sleep 0.1
    done
    find "$cgroup" -depth -type d -exec rmdir {} +
}

serve() {
    hierarchy=$(findmnt -n -t cgroup2 -o TARGET | head -n 1)
    [ -e "$tools/.complete" ] || unavailable "podman is not in $tools"
    if [ "$(id -u)" != 0 ] || [ -z "$hierarchy" ]; then unavailable 'podman needs root and version 2 of cgroups'; fi
    unshare --net --mount --pid --fork --cgroup true || unavailable 'cannot create namespaces'
    cgroup=$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)/quorate-test-host.$$
    mkdir "$cgroup" || unavailable 'cannot create a cgroup'
    trap remove_cgroup EXIT
    # Outlive the host after an interrupt, so that the cgroup is empty when it is removed.
    trap : INT TERM
    echo "$cgroup" >"$state/cgroup"
    configure
    # shellcheck disable=SC2016 # the inner shell expands these
    sh -c 'echo $$ >"$0/cgroup.procs" && echo $$ >"$1/pid" && shift && exec "$@"' "$cgroup" "$state" \
        unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc --propagation private \
        "$self" init "$tools" "$state"
}

run() {
    state=$1
    shift
    echo $$ >"$(cat "$state/cgroup")/cgroup.procs"
    exec nsenter --target "$(pgrep -P "$(cat "$state/pid")")" --net --mount --pid --uts --ipc --cgroup --wdns="$PWD" \
        env -i "PATH=$state/bin:/usr/sbin:/usr/bin:/sbin:/bin" "HOME=$state" AWS_EC2_METADATA_DISABLED=true "$@"
}

case ${1:-}:$# in
    tools:2) tools "$2" ;;
    serve:3) tools=$(readlink -m "$2") state=$3 && serve ;;
    init:3) tools=$2 state=$3 && [ $$ = 1 ] && init ;;
    run:*) shift && run "$@" ;;
    *) say 'usage: test-host.sh tools TOOLS | serve TOOLS STATE | run STATE COMMAND…' && exit 2 ;;
esac
