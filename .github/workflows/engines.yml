name: Newest vLLM

# This fails once vLLM has a release that kvtier does not support.
# See "Supporting a new vLLM release" in CONTRIBUTING.md.
on:
  schedule:
    - cron: "43 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  latest:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true}
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: make test-engine-latest
