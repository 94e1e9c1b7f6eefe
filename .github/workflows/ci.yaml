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
      image: rust:1.100.1-bookworm
      # The tests mount file systems and create namespaces.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      # Docker mounts /dev/shm with noexec, which would make the tests use the disk.
      - run: mount -o remount,exec /dev/shm
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - name: Provide Helm to the chart's tests
        run: install -D "$(command -v helm)" target/tools/helm/bin/helm
      - run: .ci/run
        env:
          # Nothing on a hosted runner outlives the job.
          CI_CACHE_DIR: ""
