#!/bin/sh
# Fails if an executable of any architecture needs more than the oldest supported glibc.
#
#   check-glibc.sh EXECUTABLE
set -eu

executable=$(realpath -m "${1:?"usage: check-glibc.sh EXECUTABLE"}")
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

headers=$(LC_ALL=C readelf --wide --dynamic --version-info "$executable")
# Names without a number, such as GLIBC_ABI_DT_RELR, sort last and are rejected too.
newest=$({ echo "$min_glibc" && echo "$headers" | sed -n 's/.*Name: GLIBC_\([^ ]*\).*/\1/p'; } | sort -V | tail -n 1)
[ "$newest" = "$min_glibc" ] || fail "$executable needs glibc $newest, but a release must run on glibc $min_glibc" \
    "readelf --wide --dyn-syms $executable | grep GLIBC_$newest"
for library in $(echo "$headers" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p'); do
    case " $glibc_libraries ld-linux-x86-64.so.2 ld-linux-aarch64.so.1 " in
        *" $library "*) ;;
        *) fail "$executable needs $library, which the packages do not require and the image does not contain" ;;
    esac
done
