# The engines are pinned by hand; see "Supporting a new vLLM release" in CONTRIBUTING.md.
version: 2
updates:
  - package-ecosystem: gomod
    directories: [/, /.ci/lint, /.ci/tools, /deploy/llmd]
    schedule: {interval: weekly}
    groups:
      go:
        patterns: ["*"]
        exclude-patterns:
          - google.golang.org/grpc  # see "Upgrading grpc-go"
          - github.com/hashicorp/raft-wal  # "go get" of 0.4.2 fails on go-metrics/compat, which would block the group
  - package-ecosystem: pip
    directories: [/client/python, /docs]
    schedule: {interval: weekly}
    exclude-paths: ["engines*.txt"]
    ignore:
      - dependency-name: vllm
      - dependency-name: sglang
      - dependency-name: lmcache
      - dependency-name: transformers
  - package-ecosystem: docker
    directory: /deploy
    schedule: {interval: weekly}
  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: weekly}
