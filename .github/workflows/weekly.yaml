# Runs each part of `make soak`, `make proof` and `make fuzz` as a separate job.
name: Weekly
on:
  schedule:
    - cron: "41 3 * * 6"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      arguments: ${{ steps.list.outputs.arguments }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          arguments=$(make --silent list-weekly | jq --raw-input . | jq --slurp --compact-output .)
          echo "arguments=$arguments" >>"$GITHUB_OUTPUT"

  run:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        arguments: ${{ fromJSON(needs.list.outputs.arguments) }}
    uses: ./.github/workflows/make.yaml
    with:
      arguments: ${{ matrix.arguments }}
