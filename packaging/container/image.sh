#!/bin/sh
# Builds a container image from an executable, using buildah, podman or docker.
#
#   image.sh [--push] EXECUTABLE [NAME]
#
# The image is tagged with its version and with `latest`. --push also pushes the version's tag to the registry in NAME.
# root.sh copies the C library and other files from this machine, so build on Debian 12 or later.
set -eu

push=false
if [ "${1:-}" = --push ]; then
    push=true
    shift
fi
executable=${1:?"usage: image.sh [--push] EXECUTABLE [NAME]"}
image=${2:-quorate}
here=$(dirname "$0")

say() { printf 'image: %s\n' "$*" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }

for builder in buildah podman docker; do
    ! has "$builder" || break
done
has "$builder" || { say 'cannot find buildah, podman or docker'; say '  next: apt-get install podman'; exit 5; }

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml" | head -n 1)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
"$here/root.sh" "$executable" "$stage/root"
cp "$here/Containerfile" "$stage/"

revision=$(git -C "$here" rev-parse HEAD 2>/dev/null || echo unknown)
set -- --build-arg "VERSION=$version" --build-arg "REVISION=$revision" \
    --tag "$image:$version" --tag "$image:latest" --file "$stage/Containerfile" "$stage"
case $builder in
    docker) docker build --quiet "$@" >/dev/null ;;
    *) "$builder" build --quiet --format docker "$@" >/dev/null ;;
esac
say "built $image:$version with $builder"
if $push; then
    "$builder" push --quiet "$image:$version" >/dev/null
    say "pushed $image:$version"
fi
