# Builds the archives and packages for deploy/packaging/dist.sh.
version: 2
project_name: kvtier
dist: bin/release/goreleaser

snapshot:
  version_template: "{{ .Env.RELEASE }}"

builds:
  - &build
    id: kvtier
    binary: kvtier
    main: ./cmd/kvtier
    env: [CGO_ENABLED=0]
    goos: [linux]
    goarch: [amd64, arm64]
    flags: [-trimpath, -buildvcs=false]  # the clone's tags must not change the binary
    ldflags: ["-s -w -X main.version={{ .Version }}"]
    mod_timestamp: "{{ .CommitTimestamp }}"
  - <<: *build
    id: kvtier-bench
    binary: kvtier-bench
    main: ./cmd/kvtier-bench

archives:
  - files:
      - LICENSE
      - README.md
      - CHANGELOG.md
      - SECURITY.md
      - deploy/kvtier.service
      - {src: bin/release/THIRD_PARTY_NOTICES, strip_parent: true}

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
      - {src: bin/release/THIRD_PARTY_NOTICES, dst: /usr/share/doc/kvtier/THIRD_PARTY_NOTICES}
    scripts:
      postinstall: deploy/packaging/postinstall.sh

checksum:
  disable: true

release:
  disable: true

changelog:
  disable: true
