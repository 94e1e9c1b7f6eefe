# shellcheck shell=bash disable=SC2034 # the tests use the variables
# Helpers for the release tests. run.sh sets RELEASES and WORK.
. packaging/release/common.sh

work=${WORK:?}
release=${RELEASES:?}/v$version
root=$work/root
tools=$PWD/target/tools

set_up() {
    mount -t tmpfs tmpfs "$work"
    ip link set lo up
    ip link add eth0 type veth peer name peer0
    ip address add 192.0.2.1/24 dev eth0
    ip link set peer0 up
    ip link set eth0 up
    ip route add default dev eth0
}

skip() { echo "skipped: $*" && exit 77; }
require() { [ -e "$1" ] || skip "$1 is missing"; }

eventually() { # COMMAND...
    local deadline=$((SECONDS + 600))
    until "$@"; do
        [ $SECONDS -lt $deadline ]
        sleep 2
    done
}

fails_with() { # EXIT-CODE PATTERN COMMAND...
    local code=0
    (set +x && "${@:3}") >"$work/output" 2>&1 || code=$?
    cat "$work/output"
    [ $code = "$1" ]
    grep -qzP "$2" "$work/output"
}

mount_system_dirs() {
    mkdir -p "$root"/{dev,proc,tmp}
    mount --rbind /dev "$root/dev"
    mount --rbind /proc "$root/proc"
}

in_root() {
    env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root AWS_EC2_METADATA_DISABLED=true chroot "$root" "$@"
}

write_key() { eventually in_root quorate etcdctl put key "$1"; }
assert_key() { [ "$(eventually in_root quorate etcdctl get key --print-value-only)" = "$1" ]; }
