#!/bin/sh
# Installs any missing dependencies for building (`setup.sh run`), packaging (`dist`), a release (`release`), the
# linters (`lint`), the quick tests (`quick`), all tests (`test`) or benchmarking (`bench`). It never removes a
# package.
#
# Without apt, it names the missing packages and fails. Packages that only some tests or benchmarks use are optional,
# so the script names them and continues if it cannot get them.
set -eu

what=${1:-run}
# Debian leaves the sbin directories out of a normal user's PATH, and rustup may not have been added to it yet.
PATH=${CARGO_HOME:-$HOME/.cargo}/bin:$PATH:/usr/sbin:/sbin

say() { printf 'setup: %s\n' "$*" >&2; }
fail() { say "$*" && exit 1; }
has() { command -v "$1" >/dev/null 2>&1; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

required='' optional=''
need() { has "$1" || [ -e "$1" ] || required="$required $2"; } # PROGRAM-OR-FILE PACKAGE
want() { has "$1" || [ -e "$1" ] || optional="$optional $2"; } # PROGRAM-OR-FILE PACKAGE
# Prefer the system Python, so that other users can run the programs that are installed with it.
need_venv() { PATH=/usr/bin:$PATH python3 -c 'import ensurepip' 2>/dev/null || required="$required python3-venv"; }

{ has make && echo '#include <stdio.h>' | cc -E - >/dev/null 2>&1; } || required=' build-essential'
need curl curl
# Other distributions keep this file elsewhere, and install it along with curl.
! has apt-get || need /etc/ssl/certs/ca-certificates.crt ca-certificates
need git git
need objcopy binutils
need zstd zstd
need unzip unzip
need protoc protobuf-compiler
# etcd's .proto files import the standard definitions.
protoc -o /dev/null google/protobuf/descriptor.proto >/dev/null 2>&1 || required="$required libprotobuf-dev"

case $what in
    run) ;;
    lint)
        need shellcheck shellcheck
        need_venv
        ;;
    quick)
        need age age
        need python3 python3
        ;;
    test)
        need age age
        need_venv
        want aws awscli
        want jq jq
        want mkfs.ext4 e2fsprogs
        want strace strace
        want debootstrap debootstrap
        want systemd-nspawn systemd-container
        want systemd-analyze systemd
        want buildah buildah
        want chromium chromium
        want chromedriver chromium-driver
        want mariadbd mariadb-server-core
        want mariadb mariadb-client-core
        want mariadb-dump mariadb-client
        ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 || optional="$optional postgresql"
        ;;
    dist)
        need dpkg-deb dpkg
        need dpkg-shlibdeps dpkg-dev
        ;;
    release)
        need aarch64-linux-gnu-objcopy binutils-aarch64-linux-gnu
        need x86_64-linux-gnu-objcopy binutils-x86-64-linux-gnu
        need buildah buildah
        need rpmbuild rpm
        need_venv
        ;;
    bench)
        need age age
        need zip zip
        need rclone rclone
        ;;
    *) fail 'usage: setup.sh run|dist|release|lint|quick|test|bench' ;;
esac

# For the container image, and for the nodes and namespaces in which it runs.
case $what in test | bench | release)
    need ip iproute2
    need openssl openssl
    need /usr/share/zoneinfo/UTC tzdata
    ;;
esac
case $what in test | bench)
    need iptables iptables
    need pgrep procps
    need bindfs bindfs
    ;;
esac

install_packages() {
    # A broken third-party source makes the update fail, although the distribution's packages are available.
    as_root timeout --foreground 300 apt-get update -q >/dev/null ||
        say 'apt-get update failed, so the existing package lists are used'
    unavailable=''
    for package in $optional; do
        # Leave out virtual packages, and packages that would replace others, as MariaDB replaces MySQL.
        if LC_ALL=C apt-cache policy "$package" | grep -q 'Candidate: [0-9]' &&
            apt-get install --simulate -y --no-remove --no-install-recommends "$package" >/dev/null 2>&1; then
            required="$required $package"
        else
            unavailable="$unavailable $package"
        fi
    done
    optional=$unavailable
    [ -n "$required" ] || return 0
    say "installing$required"
    case $required in *postgresql*)
        # The tests start their own PostgreSQL servers, so stop the package from creating a default cluster.
        as_root mkdir -p /etc/postgresql-common
        echo 'create_main_cluster = false' | as_root tee -a /etc/postgresql-common/createcluster.conf >/dev/null
        ;;
    esac
    # On a new cloud machine, the automatic upgrades hold dpkg's lock for a while.
    # shellcheck disable=SC2086 # a list of packages
    as_root env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get install -y -q --no-remove \
        --no-install-recommends -o DPkg::Lock::Timeout=600 $required >/dev/null ||
        fail "cannot install$required. Check apt's sources, which must include universe on Ubuntu."
}

if ! has apt-get; then
    [ -z "$required" ] || fail "install this system's equivalents of these Debian packages, and try again:$required"
elif [ "$(id -u)" != 0 ] && ! has sudo; then
    [ -z "$required" ] || fail "run this as root, and try again: apt-get update && apt-get install$required"
elif [ -n "$required$optional" ]; then
    install_packages
fi
[ -z "$optional" ] || say "cannot install these packages, so the tests that need them cannot run:$optional"

wanted=$(sed -n 's/^rust-version = "\(.*\)".*/\1/p' "$(dirname "$0")/../Cargo.toml")
has_rust() {
    present=$(rustc --version 2>/dev/null | cut -d ' ' -f 2)
    has cargo && printf '%s\n' "$wanted" "${present:-0}" | sort -CV
}
if ! has_rust; then
    say "installing Rust through rustup (found ${present:-none}, need $wanted)"
    curl --proto '=https' --tlsv1.2 -sSf --connect-timeout 10 --max-time 120 https://sh.rustup.rs |
        sh -s -- -y -q --profile minimal -c clippy -c rustfmt
    has_rust || fail "Rust $wanted or later is still missing. Install it, for example with: rustup default stable"
fi
if [ "$what" = lint ] && ! { cargo clippy --version && cargo fmt --version; } >/dev/null 2>&1; then
    rustup component add clippy rustfmt || fail 'install clippy and rustfmt, and try again'
fi
