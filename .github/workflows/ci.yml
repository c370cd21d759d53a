name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-latest
    # As root on Debian, make installs the servers and programs that it needs, and no test is skipped.
    # The tests create network namespaces and mount small file systems, which requires a privileged container.
    container:
      image: python:3.11-bookworm
      options: --init --privileged
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [check, test, demo]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and some tests run git in it as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # `make test` builds Helm with Go.
      - if: matrix.target == 'test'
        uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache-dependency-path: Makefile
      - run: make ${{ matrix.target }}
