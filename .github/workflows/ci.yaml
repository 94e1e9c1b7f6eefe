name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The pin keeps a new clippy from failing an unchanged commit. Use the same image in every workflow.
      image: rust:1.95.0-bookworm
      # The tests mount file systems and create namespaces.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: .ci/run
