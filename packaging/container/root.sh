#!/bin/sh
# Writes the root file system of the container image to DIR, which must be empty or missing.
#
#   root.sh EXECUTABLE DIR [LIBRARIES]
#
# The C library, the CA certificates and the time zones are copied from this machine, so run it on Debian 12 or later.
# For another architecture, set STRIP, and pass a directory with the C library. Its contents are copied to the root.
set -eu
# Every user must be able to read the image, whatever the caller's umask is.
umask 022

executable=${1:?"usage: root.sh EXECUTABLE DIR"}
root=${2:?"usage: root.sh EXECUTABLE DIR"}
repository=$(dirname "$0")/../..

say() { printf 'root: %s\n' "$*" >&2; }

for file in /etc/ssl/certs/ca-certificates.crt /usr/share/zoneinfo/UTC; do
    [ -e "$file" ] || { say "cannot find $file"; say '  next: apt-get install ca-certificates tzdata'; exit 5; }
done
[ ! -e "$root" ] || [ -z "$(ls -A "$root")" ] || { say "$root is not empty"; exit 2; }

mkdir -p "$root/etc/ssl/certs" "$root/etc/quorate" "$root/var/lib" "$root/usr/share/licenses" "$root/usr/share/zoneinfo"
chmod 755 "$root"
# A new volume copies the mode of /var/lib/quorate, so any user can create the server's private directory in it.
mkdir -m 1777 "$root/tmp" "$root/var/lib/quorate"
install -D -m 755 "$executable" "$root/usr/bin/quorate"
"${STRIP:-strip}" "$root/usr/bin/quorate"
if [ -n "${3:-}" ]; then
    cp -R "$3/." "$root/"
else
    # Copy the executable's shared libraries and the dynamic loader. Take the distribution's libraries, because the
    # image's loader would not search the directory of a compiler that was installed without a package.
    libraries=$(LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd "$executable" 2>&1)
    case $libraries in *'not found'*)
        say "$executable needs libraries that this distribution does not have:"
        say "$libraries"
        exit 5
        ;;
    esac
    echo "$libraries" | grep -o '/[^ ]*' | while read -r library; do
        install -D -m 755 "$(readlink -f "$library")" "$root$library"
    done
fi
install -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
# posix and right repeat every zone, and localtime is a link to this machine's setting.
tar -C /usr/share/zoneinfo --exclude ./posix --exclude ./right --exclude ./localtime -cf - . |
    tar -C "$root/usr/share/zoneinfo" --no-same-owner -xf -
for package in libc6 libgcc-s1 ca-certificates tzdata; do
    copyright=/usr/share/doc/$package/copyright
    [ ! -e "$copyright" ] || install -m 644 "$copyright" "$root/usr/share/licenses/$package"
done
install -m 644 "$repository/LICENSE" "$root/usr/share/licenses/quorate"
echo 'root:x:0:0:root:/:/usr/bin/quorate' >"$root/etc/passwd"
echo 'root:x:0:' >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
