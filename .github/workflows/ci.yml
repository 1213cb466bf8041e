name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      target:
        description: A make target and its variables, to run instead of the usual checks.
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}-${{ inputs.target }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # As root on Debian, .ci/run installs the programs that the tests use.
    container:
      image: buildpack-deps:bookworm
      # The fault tests create namespaces and mount file systems. --init reaps orphaned processes.
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The upgrade test builds the previous release.
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - uses: opentofu/setup-opentofu@v1
        if: inputs.target == 'test-kafka'
        with:
          tofu_version: 1.11.5
          tofu_wrapper: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: echo "$TARGET" | xargs .ci/run
        env:
          TARGET: ${{ inputs.target }}
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: logs ${{ inputs.target || 'ci' }}
          path: build/ci
