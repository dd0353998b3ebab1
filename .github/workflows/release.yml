# docs/runbooks/publish.md lists what this needs and produces.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ghcr.io/${{ github.repository_owner }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      - name: Check that the tag is the version, or it would overwrite another release's images
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" client/python/pyproject.toml
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true}
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      - name: Allow user namespaces, in which buildah works without root
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: sudo make dist-packages CI=true
      - run: make test-deploy
      - uses: actions/upload-artifact@v6
        with: {name: dist, path: dist, if-no-files-found: error}

  # A job of its own, so that no build tool can sign in the workflow's name.
  attest:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions: {contents: read, id-token: write, attestations: write}
    steps:
      - uses: actions/download-artifact@v7
        with: {name: dist, path: dist}
      - uses: actions/attest-build-provenance@v3
        with: {subject-path: "dist/*"}

  # An image takes libraries from the machine that builds it, so each architecture has its own runner.
  images:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions: {contents: read, packages: write}
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v7
        with: {name: dist, path: dist}
      - run: sudo make dist-packages CI=true
      - run: sudo buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: sudo --preserve-env=REGISTRY deploy/packaging/push.sh images

  release:
    needs: [attest, images]
    runs-on: ubuntu-24.04  # has helm and gh
    timeout-minutes: 30
    permissions: {contents: write, packages: write}
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/download-artifact@v7
        with: {name: dist, path: dist}
      - run: sudo make dist-packages CI=true
      - run: |
          sudo buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
          sudo helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: sudo --preserve-env=REGISTRY deploy/packaging/push.sh release
      - run: make release-draft
        env:
          GH_TOKEN: ${{ github.token }}
