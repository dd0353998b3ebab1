name: Vulnerabilities

on:
  schedule:
    - cron: "17 4 * * *"
  pull_request:
    paths: [go.mod, client/python/pyproject.toml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  scan:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true}
      - run: make vulncheck
