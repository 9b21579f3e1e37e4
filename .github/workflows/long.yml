name: Long checks

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Together the steps take longer than a job may, so each gets a job of its own.
  list:
    runs-on: ubuntu-24.04
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: echo "steps=$(.ci/long --list | cut -d' ' -f1 | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  step:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    steps:
      - uses: actions/checkout@v4
        with:
          # Several steps build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      # The steps install packages, and make network namespaces and loop devices.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/long --again "$STEP"
        env:
          STEP: ${{ matrix.step }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: records-${{ matrix.step }}
          path: tests/records
