# Runs make for the nightly and weekly workflows, in a container in which every test can run.
name: Make
on:
  workflow_call:
    inputs:
      arguments:
        description: The targets and variables for make
        type: string
        required: true
permissions:
  contents: read
jobs:
  make:
    name: make ${{ inputs.arguments }}
    runs-on: ubuntu-24.04
    timeout-minutes: 355
    container:
      image: rust:1.100.1-bookworm
      # The tests mount file systems and create namespaces.
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      # Docker mounts /dev/shm with noexec, which would make the tests use the disk.
      - run: mount -o remount,exec /dev/shm
      # The tests get Kubernetes, Helm, PostgreSQL 18 and MySQL 9 from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - if: contains(inputs.arguments, 'release')
        run: rustup target add aarch64-unknown-linux-gnu
      - shell: bash
        env:
          ARGUMENTS: ${{ inputs.arguments }}
          AWS_EC2_METADATA_DISABLED: "true"
        run: |
          read -ra arguments <<<"$ARGUMENTS"
          make "${arguments[@]}"
      - name: Keep the inputs that the fuzzer has found
        if: failure() && inputs.arguments == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-artifacts
          path: fuzz/artifacts
