#!/bin/sh
# Builds the image and the Helm chart, and pushes both to a registry that you are logged in to.
#
#   push.sh EXECUTABLE REGISTRY
#
# REGISTRY is a host with an optional path. The image becomes REGISTRY/quorate:VERSION, and the chart becomes
# oci://REGISTRY/charts/quorate, with that image as its default.
set -eu

usage='usage: push.sh EXECUTABLE REGISTRY'
executable=${1:?$usage}
registry=${2:?$usage}
registry=${registry%/}
here=$(dirname "$0")

say() { printf 'push: %s\n' "$*" >&2; }

# Without a host, the builder would choose a public registry.
case ${registry%%/*} in
    *[!A-Za-z0-9.:-]* | *:) say "$registry is not a host with an optional port and path" && exit 2 ;;
    *.* | *:* | localhost) ;;
    *) say "$registry does not start with the registry's host name" && exit 2 ;;
esac
command -v helm >/dev/null || { say 'cannot find helm'; say '  next: install Helm, and add it to PATH'; exit 5; }

stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
cp -RL "$here/../helm" "$stage/chart"
sed -i "s|^  repository: quorate\$|  repository: $registry/quorate|" "$stage/chart/values.yaml"
helm package "$stage/chart" --destination "$stage" >/dev/null

# The image goes first, so that the registry never has a chart without its image.
"$here/image.sh" --push "$executable" "$registry/quorate"
helm push "$stage"/quorate-*.tgz "oci://$registry/charts"
say "  next: helm install etcd oci://$registry/charts/quorate"
