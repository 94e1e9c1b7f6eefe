# Builds a release for a tag, and attaches it to a draft. See docs/internals/releasing.md.
name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100.1-bookworm
      # buildah and the tests create mounts and namespaces.
      options: --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: make release
      - run: make test-release
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/publish/${{ github.ref_name }}
          if-no-files-found: error

  # A separate job keeps the key and the write permission away from the build scripts of dependencies.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: files
      - name: Sign the checksums if there is a key
        env:
          KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          umask 077
          printf '%s\n' "$KEY" >"$RUNNER_TEMP/key"
          packaging/release/sign.sh files "${KEY:+$RUNNER_TEMP/key}"
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' files/*
