# "make dist" builds everything into dist/ without publishing it.
version: 2
project_name: kvtier

before:
  hooks:
    - rm -rf bin/wheels
    - python3 -m pip wheel -q --disable-pip-version-check --no-deps -w bin/wheels ./client/python

builds:
  - &build
    id: kvtier
    binary: kvtier
    main: ./cmd/kvtier
    env: [CGO_ENABLED=0]
    goos: [linux]
    goarch: [amd64, arm64]
    flags: [-trimpath]
    ldflags: ["-s -w -X main.version={{ .Version }}"]
    mod_timestamp: "{{ .CommitTimestamp }}"
  - <<: *build
    id: kvtier-bench
    binary: kvtier-bench
    main: ./cmd/kvtier-bench

archives:
  - files: [LICENSE, README.md, CHANGELOG.md, SECURITY.md, deploy/kvtier.service]

nfpms:
  - formats: [deb, rpm]
    description: Distributed KV-cache tiering service for LLM inference
    homepage: https://github.com/kvtier/kvtier
    maintainer: The kvtier authors
    license: Apache-2.0
    contents:
      - {src: deploy/kvtier.service, dst: /usr/lib/systemd/system/kvtier.service}
      - {src: deploy/packaging/sysusers.conf, dst: /usr/lib/sysusers.d/kvtier.conf}
      - {src: deploy/packaging/kvtier.yaml, dst: /etc/kvtier/kvtier.yaml, type: "config|noreplace"}
      - {src: LICENSE, dst: /usr/share/doc/kvtier/copyright}
    scripts:
      postinstall: deploy/packaging/postinstall.sh

checksum:
  extra_files:
    - glob: bin/wheels/*.whl

release:
  draft: true
  github: {owner: kvtier, name: kvtier}
  extra_files:
    - glob: bin/wheels/*.whl

changelog:
  disable: true
