# Unlike `make lint`, this check fails if the advisory database is unreachable.
name: Advisories
on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: scripts/cargo-tool.sh cargo-deny
      - run: target/tools/bin/cargo-deny --locked check advisories
