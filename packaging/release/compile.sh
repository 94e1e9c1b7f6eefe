#!/bin/sh
# Compiles quorate for amd64 or arm64, without etcd, and links it against the oldest supported glibc.
#
#   compile.sh ARCHITECTURE EXECUTABLE
#
# zig is the C compiler and the linker, because it can target any version of glibc on any architecture. The script
# installs it from PyPI into target/tools/zig.
set -eu

usage='usage: compile.sh ARCHITECTURE EXECUTABLE'
executable=$(realpath -m "${2:?$usage}")
cd "$(dirname "$0")/../.."
. packaging/release/common.sh
target=$(cpu_of "$1")-unknown-linux-gnu

zig=$PWD/target/tools/zig
packages='ziglang==0.17.1 cargo-zigbuild==0.25.1'
if [ "$(cat "$zig/.complete" 2>/dev/null)" != "$packages" ]; then
    python3 -m venv --clear "$zig"
    # shellcheck disable=SC2086 # a list of packages
    "$zig/bin/pip" install --quiet --no-compile --disable-pip-version-check $packages
    echo "$packages" >"$zig/.complete"
fi
CARGO_ZIGBUILD_ZIG_PATH=$(echo "$zig"/lib/python*/site-packages/ziglang/zig)
export CARGO_ZIGBUILD_ZIG_PATH CARGO_ZIGBUILD_CACHE_DIR="$zig/cache" ZIG_GLOBAL_CACHE_DIR="$zig/cache"

# Keep local paths out of the executable.
cargo_home=${CARGO_HOME:-$HOME/.cargo}
export RUSTFLAGS="--remap-path-prefix=$PWD=/quorate --remap-path-prefix=$cargo_home=/cargo"
export CFLAGS="-ffile-prefix-map=$PWD=/quorate -ffile-prefix-map=$cargo_home=/cargo"
# The executable contains no build date, but a new date would recompile the C libraries and most crates at every commit.
unset SOURCE_DATE_EPOCH
export QUORATE_COMMIT="${QUORATE_COMMIT:-$(git rev-parse HEAD 2>/dev/null || echo unknown)}"
"$zig/bin/cargo-zigbuild" rustc --release --locked --package quorate --bin quorate \
    --target "$target.$min_glibc" --target-dir target/portable
install -D -m 755 "target/portable/$target/release/quorate" "$executable"
