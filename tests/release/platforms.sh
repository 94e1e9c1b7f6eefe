# shellcheck shell=bash
# Runs the executables in roots that contain only glibc 2.28, and in the roots of the container image.
. tests/release/kit.sh

use_old_glibc() { # ARCHITECTURE
    local name=quorate-$version-linux-$1 sysroot
    sysroot=$tools/glibc/$(cpu_of "$1")-conda-linux-gnu/sysroot
    require "$sysroot/lib64/libc-$min_glibc.so"
    require "$release/$name.tar.gz"
    root=$work/$1
    mkdir -p "$root"/{lib64,usr/bin}
    cp -a "$sysroot"/lib64/*.so* "$root/lib64/"
    ln -s lib64 "$root/lib"
    tar -xzf "$release/$name.tar.gz" -C "$root/usr/bin" --strip-components=1 "$name/quorate"
    mount_system_dirs
}

use_image() { # ARCHITECTURE
    require "$release/quorate_${version}_$1.deb"
    local buildah=(buildah --root "$work/images" --runroot "$work/run" --storage-driver vfs)
    "${buildah[@]}" from --quiet --name image --arch "$1" "oci-archive:$release/quorate-$version.oci.tar"
    [ "$("${buildah[@]}" inspect --format '{{.OCIv1.Architecture}}' image)" = "$1" ]
    root=$("${buildah[@]}" mount image)
    mount_system_dirs
}

emulate_arm64() {
    local qemu=$tools/qemu/qemu-aarch64-static
    require "$qemu"
    mkdir "$work/binfmt"
    mount -t binfmt_misc none "$work/binfmt" || skip 'a private binfmt_misc needs Linux 6.7'
    # The bytes are the machine and version fields of an ELF header. With the flag F, qemu also works inside a chroot.
    # With O, which distributions set too, it can run a file that is only open, as quorate does with etcd.
    printf %s ":arm64:M:18:\\xb7\\x00\\x01\\x00\\x00\\x00::$qemu:OF" >"$work/binfmt/register"
}

start_server() {
    AWS_EC2_METADATA_DISABLED=true chroot "$root" /usr/bin/quorate server "$@" &
    server=$!
    eventually is_ready
}

is_ready() {
    kill -0 "$server" || exit 1
    in_root quorate status --ready
}

stop_server() { kill "$server" && wait "$server"; }

serve_back_up_and_restore() { # SERVER-ARGUMENT...
    start_server "$@"
    write_key saved
    in_root quorate backup --name saved
    write_key overwritten
    in_root quorate restore saved --yes
    assert_key saved
    stop_server
}

test_amd64_serves_on_old_glibc() {
    use_old_glibc amd64
    serve_back_up_and_restore
}

test_amd64_serves_sqlite_on_old_glibc() {
    use_old_glibc amd64
    serve_back_up_and_restore --datastore-endpoint sqlite://
}

test_amd64_image_serves() {
    use_image amd64
    serve_back_up_and_restore
}

test_arm64_restores_amd64_snapshot_on_old_glibc() {
    emulate_arm64
    use_old_glibc amd64
    start_server
    write_key amd64
    in_root quorate backup --name amd64
    stop_server

    local original=$root/var/lib/quorate/server snapshot
    use_old_glibc arm64
    cp -a "$original/db/snapshots" "$original/token" "$root/"
    snapshot=$(find "$root/snapshots" -maxdepth 1 -name 'amd64-*' -printf '/snapshots/%f')
    in_root quorate etcd-snapshot verify "$snapshot"
    in_root quorate restore "$snapshot" --token-file /token --yes
    start_server
    assert_key amd64
    stop_server
}

test_arm64_image_serves() {
    emulate_arm64
    use_image arm64
    serve_back_up_and_restore --etcd-version 3.6
}
