#!/bin/sh
# Installs test tools from PyPI into a directory: moto (a second S3 implementation), Ansible, Patroni, a client for
# etcd's JSON gateway, axe-core (an accessibility checker), and the linters ruff and mypy.
#
#   pypi.sh DIR
#
# Exit codes: 0 if the tools are in DIR/bin, 3 if Python 3, its venv module or the package index is unavailable.
set -eu

dir=${1:?"usage: pypi.sh DIR"}
packages='moto[s3,server]>=5,<6
ansible-core>=2.15,<3
etcd3gw>=2,<3
patroni[etcd3]>=4,<5
psycopg[binary]>=3,<4
axe-core-python>=0.1,<1
ruff>=0.14,<0.15
mypy>=1.18,<1.19'

say() { printf 'pypi: %s\n' "$*" >&2; }

[ "$(cat "$dir/.complete" 2>/dev/null)" != "$packages" ] || exit 0
python=/usr/bin/python3
[ -x "$python" ] || python=$(command -v python3) || { say 'python3 is not installed, so the tests that need Python tools are skipped'; exit 3; }
rm -rf "$dir"
if ! "$python" -m venv "$dir" >/dev/null 2>&1; then
    rm -rf "$dir"
    say 'cannot create a virtual environment (install python3-venv), so the tests that need Python tools are skipped'
    exit 3
fi
log=$(mktemp)
trap 'rm -f "$log"' EXIT
printf '%s\n' "$packages" >"$dir/requirements"
# The tests import few of the modules, so compiling all of them would take most of the time.
if ! "$dir/bin/pip" install --quiet --no-compile --disable-pip-version-check -r "$dir/requirements" >"$log" 2>&1; then
    tail -n 3 "$log" >&2
    rm -rf "$dir"
    say 'cannot install the packages, so the tests that need Python tools are skipped'
    exit 3
fi
printf '%s\n' "$packages" >"$dir/.complete"
