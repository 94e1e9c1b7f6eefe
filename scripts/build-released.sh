#!/bin/sh
# Builds quorate from an earlier commit, for the mixed-version tests.
#
#   build-released.sh COMMIT DIR [release]
#
# With `release`, it builds an optimized executable for the benchmarks.
#
# Exits with code 3 if this checkout does not contain the commit.
set -eu

cd "$(dirname "$0")/.."
commit=$1
dir=$2
profile=${3:-quick}
features=fault-injection
[ "$profile" = quick ] || features=
[ ! -x "$dir/quorate" ] || exit 0
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "build-released: SKIPPED: this checkout does not contain commit $commit" >&2
    exit 3
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git archive "$commit" | tar -x -C "$work"
# A toolchain that rustup selects for this directory would not apply to the temporary directory.
PATH=$(rustc --print sysroot)/bin:$PATH
# In a shared directory, cargo could take this checkout's crates for the crates of that commit.
export CARGO_TARGET_DIR="$work/target" CARGO_BUILD_BUILD_DIR="$work/target"
# Up to 0.7.0, the commit defines this profile. In later commits, the profile that it inherits is just as quick.
(cd "$work" && cargo build --locked --config 'profile.quick.inherits="dev"' --profile "$profile" --features "$features")
mkdir -p "$dir"
cp "$work/target/$profile/quorate" "$dir/quorate"
