#!/bin/sh
# Checks the dependency tree against the rules for licences, sources and banned crates in deny.toml. It also checks for
# security advisories if the advisory database is reachable. If cargo-deny is missing, the script installs it under
# target/tools, which takes several minutes.
#
# A published crate never changes, so the rules are checked again only if Cargo.lock or deny.toml has changed.
# scripts/checked-dependencies records the SHA-256 of both files at the last check.
set -eu

cd "$(dirname "$0")/.."
export PATH="$PWD/target/tools/bin:$PATH"
record=scripts/checked-dependencies
need_deny() { command -v cargo-deny >/dev/null 2>&1 || scripts/cargo-tool.sh cargo-deny; }

# The digest ignores the workspace's own crates, which have no source in Cargo.lock.
digest() { awk -v RS= '/\nsource = /' Cargo.lock | cat - deny.toml | sha256sum | cut -d ' ' -f 1; }

if [ "$(digest)" = "$(cat "$record" 2>/dev/null)" ]; then
    echo 'check-dependencies: licences, bans and sources are unchanged since the last check' >&2
else
    need_deny
    cargo deny --locked check --hide-inclusion-graph licenses bans sources
    digest >"$record"
    echo "check-dependencies: updated $record; commit that file" >&2
fi
# The advisory database is a separate Git repository, which some machines cannot reach.
if GIT_TERMINAL_PROMPT=0 timeout 30 git ls-remote https://github.com/RustSec/advisory-db HEAD >/dev/null 2>&1; then
    need_deny
    cargo deny --locked check advisories
else
    echo 'check-dependencies: SKIPPED advisories: cannot reach the advisory database' >&2
fi
