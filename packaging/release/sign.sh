#!/bin/sh
# Writes the checksums of all files in DIR to DIR/SHA256SUMS. With a private key, it also writes SHA256SUMS.sig.
#
#   sign.sh DIR [KEY]
set -eu
umask 022

key=${2:+$(realpath -e "$2")}
cd "${1:?"usage: sign.sh DIR [KEY]"}"
rm -f SHA256SUMS SHA256SUMS.sig
checksums=$(sha256sum -- *)
printf '%s\n' "$checksums" >SHA256SUMS
if [ -n "$key" ]; then
    openssl dgst -sha256 -sign "$key" -out SHA256SUMS.sig SHA256SUMS
else
    echo 'release: the checksums are not signed, because no key was given' >&2
fi
