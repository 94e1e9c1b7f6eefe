#!/bin/sh
# Installs any missing dependencies for building (`setup.sh run`), packaging (`dist`), a release (`release`), the quick
# tests (`quick`), all tests (`test`) or benchmarking (`bench`). On systems other than Debian and Ubuntu, it lists the
# missing packages and continues. It does not enable any service.
set -eu

what=${1:-run}

say() { printf 'setup: %s\n' "$*" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif has sudo; then
        sudo "$@"
    else
        say "this command must be run as root: $*"
        exit 1
    fi
}

missing=''
need() { # PROGRAM-OR-FILE PACKAGE
    has "$1" || [ -e "$1" ] || missing="$missing $2"
}

need cc build-essential
need make build-essential
need curl curl
need /etc/ssl/certs/ca-certificates.crt ca-certificates
need git git
need objcopy binutils
need zstd zstd
need unzip unzip
need protoc protobuf-compiler
# etcd's .proto files import the standard definitions from this package.
need /usr/include/google/protobuf/descriptor.proto libprotobuf-dev
if [ "$what" = quick ]; then
    need age age
    need python3 python3
fi

if [ "$what" = test ]; then
    need age age
    need aws awscli
    need jq jq
    need mkfs.ext4 e2fsprogs
    need strace strace
    need shellcheck shellcheck
    need debootstrap debootstrap
    # Use the system Python, so that other users can run the programs that are installed with it.
    need /usr/bin/python3 python3
    /usr/bin/python3 -c 'import ensurepip' 2>/dev/null || missing="$missing python3-venv"
    need systemd-nspawn systemd-container
    need systemd-analyze systemd
    need buildah buildah
    need chromium chromium
    need chromedriver chromium-driver
    need mariadbd mariadb-server-core
    need mariadb mariadb-client-core
    need mariadb-dump mariadb-client
    if ! ls /usr/lib/postgresql/*/bin/postgres >/dev/null 2>&1 && has apt-get; then
        # The tests start their own PostgreSQL servers, so stop the package from creating a default cluster.
        as_root mkdir -p /etc/postgresql-common
        echo 'create_main_cluster = false' | as_root tee /etc/postgresql-common/createcluster.conf >/dev/null
        missing="$missing postgresql"
    fi
fi

# For the nodes on which the tests and the benchmarks run containers, and for their image.
if [ "$what" = test ] || [ "$what" = bench ]; then
    need ip iproute2
    need iptables iptables
    need pgrep procps
    need openssl openssl
    need /usr/share/zoneinfo/UTC tzdata
fi

if [ "$what" = dist ]; then
    need dpkg-deb dpkg
    need dpkg-shlibdeps dpkg-dev
fi

if [ "$what" = release ]; then
    need aarch64-linux-gnu-objcopy binutils-aarch64-linux-gnu
    need x86_64-linux-gnu-objcopy binutils-x86-64-linux-gnu
    need buildah buildah
    need openssl openssl
    need rpmbuild rpm
    need /usr/share/zoneinfo/UTC tzdata
    python3 -c 'import ensurepip' 2>/dev/null || missing="$missing python3-venv"
fi

if [ "$what" = bench ]; then
    need age age
    need zip zip
    need rclone rclone
fi

if [ -n "$missing" ]; then
    if has apt-get; then
        say "installing$missing"
        as_root apt-get update -q >/dev/null
        # shellcheck disable=SC2086 # a list of packages
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends $missing >/dev/null
    else
        say "this system is not Debian or Ubuntu; install the equivalents of these packages:$missing"
    fi
fi

# Read the minimum supported Rust version from Cargo.toml.
wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$(dirname "$0")/../Cargo.toml")
newest() { printf '%s\n%s\n' "$1" "$2" | sort -V | tail -n 1; }
present() { has rustc && rustc --version | cut -d ' ' -f 2 || echo 0; }
if [ "$(newest "$wanted" "$(present)")" = "$wanted" ] && [ "$(present)" != "$wanted" ]; then
    say "installing Rust through rustup (found $(present), need $wanted)"
    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y -q --profile minimal -c clippy -c rustfmt
fi
