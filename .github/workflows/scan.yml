# Scans the locked dependencies and the images for known vulnerabilities.
name: Scan

on:
  schedule:
    - cron: "23 5 * * 2"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  grype:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-go@44694675825211faa026b3c33043df3e48a5fa00 # v6.0.0
        with:
          go-version: "1.27"
          check-latest: true
          cache: false
      - run: go install github.com/anchore/grype/cmd/grype@v0.124.0
      - run: make image
      - name: Copy the lock files to names that Grype recognises
        run: |
          mkdir -p build/locks
          for lock in requirements.lock sidecar/{build,meshq,requirements,sbom}.lock; do
            cp "$lock" "build/locks/${lock//\//-}-requirements.txt"
          done
      # Debian always has open reports without a fix, which would keep the workflow failing.
      - name: Scan the dependencies, meshq's images and the bundled servers' images
        run: |
          version=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' meshq/__init__.py)
          servers=$(sed -n 's/^  image: /registry:/p' meshq/kube/chart/values.yaml)
          status=0
          for target in dir:build/locks "docker:meshq:$version" "docker:meshq-sidecar:$version" $servers; do
            echo "$target"
            grype "$target" --only-fixed --fail-on high || status=1
          done
          exit "$status"
