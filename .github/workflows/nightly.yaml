# Runs all tiers of the tests, and the Rust linters.
name: Nightly
on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/make.yaml
    with:
      arguments: test ALL=1 LINT=1
