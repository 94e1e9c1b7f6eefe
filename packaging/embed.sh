#!/bin/sh
# Embeds etcd and etcdctl in a compiled quorate executable, replacing any that are already embedded.
#
#   embed.sh EXECUTABLE ETCD-DIRECTORY [LEVEL [NEWER-ETCD-DIRECTORY...]]
#
# Each directory has the programs of one minor version of etcd, in ascending order. A server chooses among them.
#
# The programs are stored in an ELF section that is never loaded into memory. quorate reads the section from its own
# file when it needs etcd. crates/etcd/src/payload.rs describes the format. The output is reproducible. The executable
# is replaced by a rename, so you can run this script while quorate is running.
#
# LEVEL is the zstd compression level. The default is 3, and releases use 19. If the executable is for another
# architecture, set OBJCOPY to an objcopy for that architecture.
set -eu

usage='usage: embed.sh EXECUTABLE ETCD-DIRECTORY [LEVEL [NEWER-ETCD-DIRECTORY...]]'
executable=${1:?$usage}
oldest=${2:?$usage}
level=${3:-3}
shift $(($# < 3 ? $# : 3))
section=.quorate.etcd

work=$(mktemp -d)
new=$executable.new-$$
trap 'rm -rf "$work" "$new"' EXIT INT TERM

# An etcd for another architecture cannot run on this machine. Its version is unknown unless build-etcd.sh recorded it.
version_in() { # DIR
    { "$1/etcd" --version || cat "$1/built-from"; } 2>/dev/null |
        sed -n 's/^etcd Version: //p; s|^go.etcd.io/etcd/server/v3 v\([^ ]*\) .*|\1|p' | head -n 1
}

# The default tables are too small to index all of the program that a difference refers to.
tables=''
[ "$level" -lt 19 ] || tables=--zstd=chainLog=27,hashLog=25

digests='' count=0 jobs=''
# Compresses a program in the background. zstd only uses one CPU for a file of this size.
add() { # NAME FILE [ZSTD-OPTION]
    count=$((count + 1))
    digest=$(sha256sum "$2" | cut -d ' ' -f 1)
    digests=$digests$1$digest
    echo "file $1 $(stat -L -c %s "$2") $digest" >"$work/$count.line"
    zstd -qq "-$level" ${3:+"$3"} ${3:+$tables} -o "$work/$count.zst" "$2" &
    jobs="$jobs $!"
}

version=$(version_in "$oldest")
add etcd "$oldest/etcd"
difference=--patch-from=$oldest/etcd
# With one version, both programs are stored whole, which quorate 0.3.0 can read too.
add etcdctl "$oldest/etcdctl" "${1:+$difference}"
previous=$version
for dir in "$@"; do
    newer=$(version_in "$dir")
    if [ -z "$previous" ] || [ -z "$newer" ] || [ "$(echo "$newer" | cut -d . -f 2)" -le "$(echo "$previous" | cut -d . -f 2)" ]; then
        echo "embed: etcd ${newer:-of an unknown version} in $dir is not a later minor version than ${previous:-unknown}" >&2
        exit 1
    fi
    add "$newer/etcd" "$dir/etcd" "$difference"
    add "$newer/etcdctl" "$dir/etcdctl" "$difference"
    previous=$newer
done
for job in $jobs; do
    wait "$job" || { echo "embed: cannot compress etcd" >&2 && exit 1; }
done
for number in $(seq "$count"); do
    echo "$(cat "$work/$number.line") $(stat -c %s "$work/$number.zst")" >>"$work/files"
    cat "$work/$number.zst" >>"$work/programs"
done
{
    echo "quorate-etcd 1"
    echo "version ${version:-unknown}"
    echo "sha256 $(printf %s "$digests" | sha256sum | cut -d ' ' -f 1)"
    cat "$work/files"
    echo
    cat "$work/programs"
} >"$work/section"

"${OBJCOPY:-objcopy}" --remove-section "$section" --add-section "$section=$work/section" \
    --set-section-flags "$section=noload,readonly" "$executable" "$new"
mv "$new" "$executable"
