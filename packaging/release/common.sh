# shellcheck shell=sh disable=SC2034 # the scripts that source this file use the variables
# Definitions that the release scripts share. Source this file from the root of the repository.

# The oldest glibc that a release supports, which is the version in RHEL 8.
min_glibc=2.28
# The only libraries that the executable may need, apart from the dynamic loader.
glibc_libraries='libc.so.6 libdl.so.2 libm.so.6 libpthread.so.0 librt.so.1 libutil.so.1'
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)

say() { printf 'release: %s\n' "$*" >&2; }
fail() { # MESSAGE [NEXT-STEP]
    say "$1"
    [ $# -lt 2 ] || printf '  next: %s\n' "$2" >&2
    exit 1
}

# Converts the name of an architecture in Debian and Go to its name in Rust, RPM and qemu.
cpu_of() {
    case $1 in
        amd64) echo x86_64 ;;
        arm64) echo aarch64 ;;
        *) fail "unknown architecture $1" 'use amd64 or arm64' ;;
    esac
}
