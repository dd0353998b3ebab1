name: Rehearsals

# "make test-all" runs these suites only when their own files change. This finds what other changes have broken.
on:
  schedule:
    - cron: "29 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - id: list
        shell: bash
        run: .ci/list-suites weekly | jq -Rnr '"suites=\([inputs])"' >>"$GITHUB_OUTPUT"

  check:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true}
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      - name: Allow user namespaces, in which tests imitate containers
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      # Some suites install system packages.
      - run: sudo --preserve-env env PATH="$PATH" make ${{ matrix.suite }}
