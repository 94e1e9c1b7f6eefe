#!/bin/sh
# Installs any missing dependencies for a quick build (`setup.sh run`), an optimized build (`build`), packaging
# (`dist`), a release (`release`), the linters (`lint`), the quick tests (`quick`), all tests (`test`) or benchmarking
# (`bench`). It never removes a package, and never changes the user's default toolchains or shell profile.
#
# If it cannot install a package, it names the package and fails. Packages that only some tests or benchmarks use are
# optional, so the script names them and continues if it cannot get them.
set -eu

what=${1:-run}
# Debian leaves the sbin directories out of a normal user's PATH, and rustup may not have been added to it yet.
PATH=${CARGO_HOME:-$HOME/.cargo}/bin:$PATH:/usr/sbin:/sbin

say() { printf 'setup: %s\n' "$*" >&2; }
fail() { say "$*" && exit 1; }
has() { command -v "$1" >/dev/null 2>&1; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

root=$(cd "$(dirname "$0")/.." && pwd)
cd "$root"
PATH=$root/target/python/bin:$PATH

# The flags of the C compiler, conda and several test scripts cannot take such a path.
case $what in run | quick | lint) ;; *)
    for path in "$root" "${CARGO_HOME:-$HOME/.cargo}"; do
        case $path in *[[:space:]\'\"]*)
            fail "only make run, make test and make lint work if a path has a space or a quote. Move or rename: $path" ;;
        esac
    done
    ;;
esac

# With make -j, several setups start at once.
exec 9<"$root/packaging"
flock --timeout 1800 9 || fail 'another setup is still running in this clone'

# One compiler has to fit into the memory. Swap counts, although it is slow.
case $what in build | dist | release | bench) needed_mib=3000 ;; *) needed_mib=1800 ;; esac
memory_mib=$(awk '/^(Mem|Swap)Total:/ { sum += $2 } END { print int(sum / 1024) }' "${QUORATE_TEST_SYSTEM_ROOT:-}/proc/meminfo")
[ "$memory_mib" -ge "$needed_mib" ] ||
    fail "the compiler needs $needed_mib MiB of memory, but this machine has $memory_mib MiB. Add memory or swap."

# An earlier build as root leaves files that this user cannot replace.
foreign=$(find "$root/target" -maxdepth 3 -type d ! -user "$(id -u)" ! -writable -print -quit 2>/dev/null || true)
[ -z "$foreign" ] || fail "$foreign belongs to another user. Use a clone of your own, or run: sudo rm -r '$root/target'"

required='' optional=''
need() { has "$1" || [ -e "$1" ] || required="$required $2"; } # PROGRAM-OR-FILE PACKAGE
want() { has "$1" || [ -e "$1" ] || optional="$optional $2"; } # PROGRAM-OR-FILE PACKAGE

wanted_python=$(tr -d '[:space:]' <.python-version)
has_python() {
    present=$(python3 -c 'import ensurepip, platform; print(platform.python_version())' 2>/dev/null || true)
    printf '%s\n' "$wanted_python" "${present:-0}" | sort -CV
}
# The system's Python installs uv, which installs the version that the scripts need.
installs_python=''
need_python() {
    has_python && return
    installs_python=yes
    /usr/bin/python3 -c 'import ensurepip' 2>/dev/null || required="$required python3-venv"
}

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
    run | build)
        # If root is needed anyway, also install what make test needs, so that it does not have to ask again.
        if [ -n "$required" ]; then
            want age age
            has_python || optional="$optional python3-venv"
        fi
        ;;
    lint)
        need shellcheck shellcheck
        need_python
        ;;
    quick)
        need age age
        need_python
        ;;
    test)
        need age age
        need_python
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
        # Other distributions only get the tarball.
        ! has apt-get || need dpkg-shlibdeps dpkg-dev
        ;;
    release)
        need aarch64-linux-gnu-objcopy binutils-aarch64-linux-gnu
        need x86_64-linux-gnu-objcopy binutils-x86-64-linux-gnu
        need buildah buildah
        need rpmbuild rpm
        need apt-get apt
        need_python
        ;;
    bench)
        need age age
        need zip zip
        need rclone rclone
        ;;
    *) fail 'usage: setup.sh run|build|dist|release|lint|quick|test|bench' ;;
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
elif [ -z "$required$optional" ]; then
    :
elif as_root true 2>/dev/null; then
    # A service that apt starts must not inherit the lock.
    install_packages 9<&-
elif [ -n "$required" ]; then
    fail "you cannot install packages. Run this as root, and try again: apt-get update && apt-get install$required$optional"
fi
[ -z "$optional" ] || say "cannot install these packages, so the tests that need them cannot run:$optional"

install_python() {
    uv=$root/target/python/uv
    { has uv || { /usr/bin/python3 -m venv --clear "$uv" && "$uv/bin/pip" install --quiet uv; }; } &&
        PATH=$PATH:$uv/bin UV_PYTHON_BIN_DIR=$root/target/python/bin timeout --foreground 600 \
            uv python install --default --install-dir "$root/target/python/versions" "$wanted_python"
}
if [ -n "$installs_python" ]; then
    say "installing Python $wanted_python in target/python (found ${present:-none})"
    { install_python && hash -r && has_python; } ||
        fail "cannot install Python $wanted_python. Put it first in the PATH as python3, and try again."
fi

wanted=$(sed -n 's/^rust-version = "\(.*\)".*/\1/p' "$root/Cargo.toml")
has_rust() {
    present=$(rustc --version 2>/dev/null | cut -d ' ' -f 2)
    has cargo && printf '%s\n' "$wanted" "${present:-0}" | sort -CV
}
if ! has_rust; then
    # This is the version that CI uses.
    toolchain=1.100.1
    say "installing Rust $toolchain for this directory (found ${present:-none}, need $wanted)"

    if ! has rustup; then
        # A user who has no Rust has no default to lose.
        default=none
        has rustc || default=$toolchain
        curl --proto '=https' --tlsv1.2 -sSf --connect-timeout 10 --max-time 120 https://sh.rustup.rs |
            sh -s -- -y -q --no-modify-path --profile minimal --default-toolchain "$default"
        say "to run cargo yourself, add ${CARGO_HOME:-$HOME/.cargo}/bin to the PATH"
    fi

    { rustup toolchain install --no-self-update --profile minimal "$toolchain" && rustup override set "$toolchain"; } ||
        fail "cannot install Rust $toolchain. Install Rust $wanted or later, and try again."
    hash -r
    has_rust || fail "rustc is still older than $wanted. Unset RUSTUP_TOOLCHAIN, or put rustup's programs first in the PATH."
fi
if [ "$what" = lint ] && ! { cargo clippy --version && cargo fmt --version; } >/dev/null 2>&1; then
    rustup component add clippy rustfmt || fail 'install clippy and rustfmt, and try again'
fi
