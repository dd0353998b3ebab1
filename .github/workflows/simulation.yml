name: Simulation

# Searches with seeds that no earlier run has used. A failure prints the command that replays it at this commit.
# See docs/design/simulation.md.
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  fresh-seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version: "1.26", check-latest: true}
      - run: make simulate SEEDS="${GITHUB_RUN_ID}000-${GITHUB_RUN_ID}999"
