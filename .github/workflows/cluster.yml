# Runs the acceptance tests on a disposable kind cluster. tests/cluster/README.md describes them.
name: Cluster

on:
  schedule:
    - cron: "41 3 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  kind:
    name: make test-kubernetes
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@44694675825211faa026b3c33043df3e48a5fa00 # v6.0.0
        with:
          go-version: "1.27"
          cache: false
      - run: go install sigs.k8s.io/kind@v0.33.0
      # All nodes share the runner's inotify limits.
      - run: sudo sysctl fs.inotify.max_user_instances=1024 fs.inotify.max_user_watches=1048576
      - run: kind create cluster --config tests/cluster/kind.yaml
      - run: kubectl wait --for=condition=Ready nodes --all --timeout=5m
      - run: make test-kubernetes
        env:
          CONTEXT: kind-kind
          LOAD_IMAGES: kind load docker-image
          STOP_NODE: docker kill
          START_NODE: docker start
