# Builds the release, and runs the checks that need its speed or take too long for CI.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test nightly
        env:
          FLOCKER_DEBIAN_MIRROR: ${{ vars.FLOCKER_DEBIAN_MIRROR }}
