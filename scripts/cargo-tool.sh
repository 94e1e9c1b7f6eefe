#!/bin/sh
# Installs a tool from crates.io under target/tools, unless it is already installed. Further arguments are passed to
# `cargo install`. Usage: cargo-tool.sh NAME [ARGUMENT …]
set -eu

tool=${1:?"usage: cargo-tool.sh NAME"}
cd "$(dirname "$0")/.."
[ ! -x "target/tools/bin/$tool" ] || exit 0
echo "cargo-tool: installing $tool into target/tools" >&2
# Favour a quick build, because the tool runs for only seconds and optimising it takes minutes.
export CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_PROFILE_RELEASE_DEBUG=0
exec cargo install --locked --quiet --root target/tools "$@"
