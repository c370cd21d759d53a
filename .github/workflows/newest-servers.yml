# Runs the contract suites on the newest server releases, to find a breaking change before the pinned images are updated.
name: Newest servers

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  contract:
    name: ${{ matrix.rabbitmq || matrix.redis }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        # Each job replaces one image and keeps the other pinned, so that a failure identifies the server.
        include:
          - rabbitmq: rabbitmq:management
          - redis: redis:latest
          - redis: valkey/valkey:latest
    env:
      MESHQ_TEST_SERVERS: docker
      MESHQ_TEST_RABBITMQ_IMAGE: ${{ matrix.rabbitmq }}
      MESHQ_TEST_REDIS_IMAGE: ${{ matrix.redis }}
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version-file: .python-version
      # Without root, make cannot install optional programs, and in CI their tests would fail instead of being skipped.
      - run: env --unset=CI make test-all SUITE=contract
