# Publishes a release when a version tag is pushed. docs/internals/contributing.md describes the one-time setup.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  # The build runs third-party code, so it has no permission to publish.
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make release
      - name: Check that the tag and the changelog match the version, and that the images were built
        run: |
          version=${GITHUB_REF_NAME#v}
          ls "dist/meshq-$version-py3-none-any.whl" "dist/meshq-chart-$version.tgz" dist/meshq{,-sidecar}-"$version".image.tar.gz
          awk -v version="$version" '/^## /{ found = ($2 == version && $3 != "(unreleased)"); next } found' CHANGELOG.md > notes.md
          test -s notes.md || { echo "::error::CHANGELOG.md has no dated section for $version"; exit 1; }
          if grep --quiet "not yet released" README.md; then echo "::error::README.md, which PyPI shows, is not ready"; exit 1; fi
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            dist/
            notes.md

  publish:
    needs: [test, build]
    runs-on: ubuntu-latest
    timeout-minutes: 20
    environment: release
    permissions:
      contents: write # the GitHub release
      packages: write # the images and the chart
      id-token: write # PyPI's trusted publishing
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - name: Push the images and the chart
        working-directory: dist
        run: |
          sha256sum --check SHA256SUMS
          version=${GITHUB_REF_NAME#v}
          repository=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          for name in meshq meshq-sidecar; do
            docker load --input "$name-$version.image.tar.gz"
            docker tag "$name:$version" "$repository/$name:$version"
            docker push "$repository/$name:$version"
          done
          helm push "meshq-chart-$version.tgz" "oci://$repository/charts" # uses Docker's credentials
          cat >> ../notes.md << END

          The images, for linux/amd64, are \`$repository/meshq:$version\` and \`$repository/meshq-sidecar:$version\`.
          Install meshq with \`meshq install --set imageRepository=$repository\`, or with the same value and the chart
          \`oci://$repository/charts/meshq\`.
          END
          mkdir ../pypi
          cp "meshq-$version-py3-none-any.whl" "meshq-$version.tar.gz" ../pypi
      # PyPI accepts each version only once, so this comes after the steps that can be repeated.
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: pypi
          skip-existing: true
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/*
