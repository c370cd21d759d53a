name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: make ${{ matrix.target }} (Python ${{ matrix.python }})
    runs-on: ubuntu-latest
    # As root on Debian, make installs the servers and programs that it needs, and no test is skipped.
    # The tests create network namespaces and mount small file systems, which requires a privileged container.
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --init --privileged
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [check, test, test-slow, demo]
        # The oldest supported version, and the images' version (sidecar/base.lock).
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and some tests run git in it as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # `make test-slow` builds Helm with Go.
      - if: matrix.target == 'test-slow'
        uses: actions/setup-go@44694675825211faa026b3c33043df3e48a5fa00 # v6.0.0
        with:
          go-version: "1.27"
          cache-dependency-path: scripts/setup.mk
      - run: .ci/run ${{ matrix.target }}
