version: "2"
run:
  timeout: 15m
  build-tags: [e2e, failpoint, deploy, kubernetes, monitoring, console, platforms, s3, scale, simulation, upgrade]
issues:
  max-issues-per-linter: 0
  max-same-issues: 0
formatters:
  enable:
    - gofmt
    - golines
  settings:
    golines:
      max-len: 120
      reformat-tags: false
      chain-split-dots: false
linters:
  default: none
  enable:
    - bodyclose
    - contextcheck
    - copyloopvar
    - depguard
    - durationcheck
    - errcheck
    - errorlint
    - errname
    - forbidigo
    - gocritic
    - govet
    - ineffassign
    - makezero
    - misspell
    - nakedret
    - nilerr
    - nolintlint
    - revive
    - staticcheck
    - unconvert
    - unparam
    - unused
    - usestdlibvars
    - wastedassign
  settings:
    forbidigo:
      forbid:
        - pattern: ^testing\.Short$
          msg: use testutil.Short, which makes long tests opt-in
    depguard:
      rules:
        everywhere:
          deny:
            - pkg: math/rand$
              desc: use math/rand/v2
            - pkg: encoding/gob
              desc: wire and disk formats are explicit
            - pkg: plugin
              desc: the daemon loads no Go code at run time
            - pkg: runtime/cgo
              desc: the build must not need a C compiler

        # Layers. Imports point from test, cmd and bench through tools, server and client down to paging.
        internal:
          files:
            - "${base-path}/internal/**"
          deny:
            - pkg: github.com/kvtier/kvtier/server
              desc: internal holds only leaf packages; move this one to tools or test
            - pkg: github.com/kvtier/kvtier/tier
              desc: internal holds only leaf packages; move this one to tools or test
            - pkg: github.com/kvtier/kvtier/client
              desc: internal holds only leaf packages; move this one to tools or test
            - pkg: github.com/kvtier/kvtier/tools
              desc: internal holds only leaf packages; move this one to tools or test
            - pkg: github.com/kvtier/kvtier/bench
              desc: internal holds only leaf packages; move this one to tools or test
        storage:
          files:
            - "${base-path}/server/cluster/directory/raftstore/**"
            - "${base-path}/server/sessions/hashdb/**"
            - "!$test"
          allow:
            - github.com/kvtier/kvtier/server/datadir
          list-mode: lax
          deny:
            - pkg: github.com/kvtier/kvtier/server
              desc: these stores know only their own files
        paging:
          files:
            - "${base-path}/paging/**"
          deny:
            - pkg: github.com/kvtier/kvtier/gpu
              desc: paging is the lowest layer
            - pkg: github.com/kvtier/kvtier/tier
              desc: paging is the lowest layer
            - pkg: github.com/kvtier/kvtier/proto
              desc: paging is the lowest layer
            - pkg: github.com/kvtier/kvtier/server
              desc: paging is the lowest layer
            - pkg: github.com/kvtier/kvtier/client
              desc: paging is the lowest layer
        gpu:
          files:
            - "${base-path}/gpu/**"
          deny:
            - pkg: github.com/kvtier/kvtier/tier
              desc: gpu only deals with addresses and bytes
            - pkg: github.com/kvtier/kvtier/proto
              desc: gpu only deals with addresses and bytes
            - pkg: github.com/kvtier/kvtier/server
              desc: gpu only deals with addresses and bytes
            - pkg: github.com/kvtier/kvtier/client
              desc: gpu only deals with addresses and bytes
        tier:
          files:
            - "${base-path}/tier/**"
          deny:
            - pkg: github.com/kvtier/kvtier/proto
              desc: tier is independent of the network
            - pkg: github.com/kvtier/kvtier/server
              desc: tier is independent of the network
            - pkg: github.com/kvtier/kvtier/client
              desc: tier is independent of the network
        client:
          files:
            - "${base-path}/client/**"
            - "!$test"
          deny:
            - pkg: github.com/kvtier/kvtier/tier
              desc: clients must not link the daemon
            - pkg: github.com/kvtier/kvtier/server
              desc: clients must not link the daemon
        server:
          files:
            - "${base-path}/server/**"
            - "!$test"
          deny:
            - pkg: github.com/kvtier/kvtier/client
              desc: nodes talk to each other through server/cluster/peer
        bench:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/bench/**"
            - "!${base-path}/cmd/internal/benchcmd/**"
          deny:
            - pkg: github.com/kvtier/kvtier/bench
              desc: only the bench commands import benchmarks
        benchcmd:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/cmd/kvtier-bench/**"
          deny:
            - pkg: github.com/kvtier/kvtier/cmd/internal/benchcmd
              desc: the daemon must not link the benchmarks
        tools:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/bench/**"
            - "!${base-path}/cmd/**"
            - "!${base-path}/tools/**"
          deny:
            - pkg: github.com/kvtier/kvtier/tools
              desc: the tools drive nodes from outside, so only cmd, bench and tests import them
        test:
          files:
            - "$all"
            - "!${base-path}/test/**"
          deny:
            - pkg: github.com/kvtier/kvtier/test
              desc: test is the highest layer
        failpoints:
          files:
            - "$all"
            - "!$test"
          deny:
            - pkg: github.com/kvtier/kvtier/internal/check/failpoint
              desc: failpoints are injected by a build overlay
        pure:
          files:
            - "${base-path}/paging/*.go"
            - "${base-path}/tier/policy/**"
            - "${base-path}/server/sessions/placement/**"
            - "${base-path}/server/cluster/topology/**"
            - "${base-path}/server/sessions/migrate/**"
            - "${base-path}/server/cluster/directory/state/**"
            - "!${base-path}/paging/checksum.go" # pools its buffers
            - "!${base-path}/paging/streamcopy_amd64.go" # pools its buffers
            - "!$test"
          deny:
            - pkg: os
              desc: decision logic has no I/O or locks
            - pkg: sync$
              desc: decision logic has no I/O or locks
            - pkg: log/slog
              desc: decision logic has no I/O or locks

        # Libraries that are confined to the packages that wrap them.
        unsafe:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/gpu/**"
            - "!${base-path}/paging/shm/**"
            - "!${base-path}/paging/streamcopy_amd64.go"
            - "!${base-path}/server/presence/table.go"
            - "!${base-path}/server/cluster/rdma/**"
          deny:
            - pkg: unsafe
              desc: raw memory access belongs in gpu and paging/shm
        pebble:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/tier/pebbledb/**"
            - "!${base-path}/tier/nvme/index.go"
            - "!${base-path}/server/sessions/hashdb/**"
          deny:
            - pkg: github.com/cockroachdb/pebble/v2$
              desc: Pebble stays behind the stores that own its buffers
        raft:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/server/cluster/directory/**"
            - "!${base-path}/server/cluster/clustertest/**"
          deny:
            - pkg: github.com/hashicorp/raft
              desc: use server/cluster/directory
        gossip:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/server/cluster/member/**"
          deny:
            - pkg: github.com/hashicorp/memberlist
              desc: use server/cluster/member
        cuda:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/gpu/cuda/**"
            - "!${base-path}/server/cluster/rdma/library.go"
          deny:
            - pkg: github.com/ebitengine/purego
              desc: use gpu/cuda or server/cluster/rdma
        cobra:
          files:
            - "$all"
            - "!$test"
            - "!${base-path}/cmd/**"
          deny:
            - pkg: github.com/spf13/cobra
              desc: commands belong in cmd
    errcheck:
      check-blank: false
      exclude-functions:
        - (io.Closer).Close
        - (*os.File).Close
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
        - os.RemoveAll
        - os.Remove
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      rules:
        - name: exported
          arguments: ["disableStutteringCheck"]
        - name: context-as-argument
        - name: error-naming
        - name: indent-error-flow
        - name: superfluous-else
        - name: unreachable-code
        - name: package-comments
    gocritic:
      disabled-checks:
        - ifElseChain
        - singleCaseSwitch
  exclusions:
    generated: lax
    rules:
      - path: _test\.go
        linters: [errcheck, unparam, contextcheck, revive]
      # What contextcheck reports across packages depends on the state of the linter's cache.
      - linters: [nolintlint]
        text: is unused for linter "contextcheck"
