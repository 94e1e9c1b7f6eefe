# shellcheck shell=bash
# Lets .ci/run keep compiled dependencies and test tools outside the clone. The cache never supplies quorate's own
# crates or a test result. If it cannot be used, everything is built under target/.

MAX_BUILD_CACHE_GB=12
LINKED_DIRS=(etcd tools)

if [ "$(id -u)" = 0 ]; then
    # The tests run some tools as other users, who cannot read root's home directory.
    cache=${CI_CACHE_DIR-/var/cache/quorate-ci}
else
    cache=${CI_CACHE_DIR-${XDG_CACHE_HOME:-$HOME/.cache}/quorate-ci}
fi
links=()

# Empties a directory of the cache, unless it was filled under the same key.
reuse_or_empty() { # NAME KEY
    if [ "$(cat "$cache/$1.key" 2>/dev/null)" != "$2" ]; then
        rm -rf --one-file-system "$cache/$1.key" "${cache:?}/$1"
        echo "$2" >"$cache/$1.key"
    fi
    install -d -m 755 "$cache/$1"
}

# Creates and locks the cache. It rejects a directory with other files, because the cache's contents get deleted.
lock_cache() {
    [ -n "$cache" ] && (umask 022 && mkdir -p "$cache") && cache=$(realpath "$cache") || return 1
    [ -e "$cache/quorate-ci.lock" ] || [ -z "$(ls -A "$cache")" ] || return 1
    touch "$cache/quorate-ci.lock" && exec 9<"$cache/quorate-ci.lock" && flock --nonblock 9
}

attach_cache() {
    local name key
    exec 8<target
    flock --nonblock 8 || { echo 'ci: another run is using this clone' >&2 && exit 1; }
    for name in "${LINKED_DIRS[@]}"; do
        # A run that was killed has left its links behind.
        [ -L "target/$name" ] || continue
        if [[ -e $(readlink "target/$name").key || ! -e target/$name ]]; then rm "target/$name"; fi
    done
    if ! lock_cache; then
        echo "ci: running without a cache${cache:+, because $cache is in use, is not writable, or has other files}"
        return
    fi
    echo "ci: using the cache in $cache"

    # The scripts themselves notice a change of their arguments or of packaging/etcd.lock.
    key=$(cat /etc/os-release packaging/build-etcd.sh scripts/{cargo-tool,conda,fetch-etcd,pypi,test-root,unpack}.sh | sha256sum)
    for name in "${LINKED_DIRS[@]}"; do
        [ ! -e "target/$name" ] || { echo "ci: using the existing target/$name" && continue; }
        # conda and Python environments contain their own path.
        reuse_or_empty "$name" "$cache $key"
        ln -s "$cache/$name" "target/$name"
        links+=("target/$name")
    done

    # Cargo never deletes what an earlier version of a dependency has left.
    if [ -d "$cache/cargo" ] && [ "$(du -sBG "$cache/cargo" | cut -d G -f 1)" -gt $MAX_BUILD_CACHE_GB ]; then
        rm -f "$cache/cargo.key"
    fi
    reuse_or_empty cargo "$(rustc --version) $(sha256sum </etc/os-release)"
    export CARGO_BUILD_BUILD_DIR=$cache/cargo
    # Cargo compares modification times, so it would take the newer build of another clone for this clone's code.
    cargo clean --workspace --locked
}

detach_cache() { rm -f "${links[@]}"; }
