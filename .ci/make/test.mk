##@ Tests

.PHONY: test-go test-python test-e2e-go test-e2e-python test-failpoints test-upgrade test-wheel soak torture fuzz

# Narrow a run with, for example: make test-go PKGS=./tier/... TESTFLAGS='-run Fetch -count=10'
PKGS        ?= ./...
TESTFLAGS   ?=
PYTESTFLAGS ?=

# A plain "go test" is short. The targets run the long tests too, unless they pass -short.
export LONG_TESTS := 1

WITH_STUB   := KVTIER_CUDA_STUB="$(CURDIR)/$(CUDA_STUB)"
WITH_DAEMON := KVTIER_BIN="$(CURDIR)/bin/kvtier"
GO_TEST     := $(GO) test -vet=off
PYTEST      := $(WITH_STUB) $(WITH_DAEMON) PYTHONDONTWRITEBYTECODE= \
	$(PYENV)/bin/python -m pytest client/python $(PYTESTFLAGS)

# The tag "invariants" turns assertions on, so most packages are compiled again after "make build", and compiling
# takes longer than their tests. It is 40% faster without inlining and debug information. Packages with hot loops or
# allocation budgets keep inlining. The last matching pattern applies.
NOT_INLINED  := bench/... cmd/... tools/capacity tools/demo tools/harness/... server/...
INLINED      := client/... tier/... server/attach server/api/rpc \
	$(addprefix server/cluster/,directory/state runs transport)
FAST_COMPILE := $(NOT_INLINED:%=-gcflags='./%=-dwarf=false -l') $(INLINED:%=-gcflags=./%=-dwarf=false)

test-go: $(STUB_IF_AMD64)
	@echo go test -tags invariants -short $(PKGS)
	@$(WITH_STUB) $(GO_TEST) -tags invariants $(FAST_COMPILE) -short -parallel 8 $(TESTFLAGS) $(PKGS)

test-python: build $(PYENV)/ready
	$(PYTEST) -m "not e2e"

# Prints its output in one piece at the end, so that it does not mix with that of the Go tests.
.PHONY: test-python-buffered
test-python-buffered: build
	@output=$$($(MAKE) test-python 2>&1); status=$$?; printf '\n%s\n\n' "$$output"; exit $$status

.PHONY: test-as-stranger
test-as-stranger: build ## Run demo and test without privileges, behind a dead proxy and with the newest Python (needs micromamba)
	.ci/as-stranger demo test

# Settings of test-race.
#
# The race detector needs cgo. The pebblegozstd tag avoids compiling Pebble's C zstd, which the
# released binary does not use.
#
# In Go 1.26, the race detector can crash when two threads access the timers of one synctest bubble.
# Packages that simulate clusters in fake time therefore run on one CPU.
RACE_TEST      := $(WITH_STUB) CGO_ENABLED=1 $(GO_TEST) -race -tags pebblegozstd
RACE_FLAGS     ?= -short -timeout 20m
FAKE_TIME_PKGS := /server/(cluster(/(directory|member|peer|transport))?|sessions|drain)$$

# The daemons that the long tests start have assertions too.
WITH_CHECKED_DAEMON := KVTIER_BIN="$(CURDIR)/bin/invariants/kvtier"

.PHONY: build-invariants
build-invariants:
	$(GO) build -tags invariants -ldflags '$(LDFLAGS)' -o bin/invariants/ ./cmd/kvtier ./cmd/kvtier-bench

# -count=1 is needed because the test cache does not notice a rebuilt daemon. The GPU check's test uses Python.
.PHONY: test-e2e-go-partial
test-e2e-go-partial: build-invariants $(STUB_IF_AMD64) $(PYENV)/ready
	$(WITH_STUB) $(WITH_CHECKED_DAEMON) $(GO_TEST) -tags e2e,invariants -count=1 -timeout 30m $(TESTFLAGS) $(PKGS)

# Tests that lack root, a tool or a trace skip themselves, which only test-e2e-go-partial accepts.
test-e2e-go: test-e2e-go-partial
	@! .ci/lacking $@ | sed 's/^/INCOMPLETE: skipped the tests that need /' | grep .

test-e2e-python: build $(CUDA_STUB) $(PYENV)/ready $(PYPROTO)/ready $(NGINX)
	$(PYTEST) -m e2e

# Negative controls: inject bugs through a build overlay and check that the tests detect them.
FAILPOINT_FLAGS := -tags e2e,failpoint -overlay bin/failpoints/overlay.json
FAILPOINT_PKGS   = $(sort $(dir $(shell find ./server ./test ./tier ./tools -name failpoint_test.go)))

test-failpoints:
	$(GO) run ./test/overlay bin/failpoints
	$(GO) build $(FAILPOINT_FLAGS) -o bin/failpoints/ ./cmd/kvtier ./cmd/kvtier-bench
	KVTIER_BIN="$(CURDIR)/bin/failpoints/kvtier" $(GO_TEST) $(FAILPOINT_FLAGS) -count=1 -timeout 30m \
		-run Failpoint $(TESTFLAGS) $(FAILPOINT_PKGS)

# Only this binary is built with the overlay of Go's runtime. SEEDS is one seed or a range.
.PHONY: simulate test-simulation simulator
SIMULATOR := bin/simulation/simulator
SCENARIO  ?= random
BUG       ?=

simulator:
	$(GO) run ./test/overlay -simulation bin/simulation
	$(GO_TEST) -c -tags simulation,invariants -overlay bin/simulation/overlay.json \
		-ldflags -w -o $(SIMULATOR) ./test/simulation

simulate: simulator ## Run whole clusters under random operations and faults, in fake time, from SEEDS
	$(SIMULATOR) -test.v -test.run '^TestSeeds$$' -seeds '$(SEEDS)' -scenario '$(SCENARIO)' -bug '$(BUG)'

test-simulation: simulator ## Run the simulation's scenarios, and check that it replays seeds and catches planted bugs
	$(SIMULATOR) -test.v -test.skip '^TestSeeds$$' $(TESTFLAGS:-%=-test.%)

# The programs are the recorded release, the working tree, and an overlay that imitates the release after the tree's.
RELEASED      ?= $(shell grep -v '^[^0-9a-f]' internal/release/released-commit)
UPGRADE       := "$(CURDIR)"/bin/upgrade
UPGRADE_BUILD := build -buildvcs=false -ldflags '-s -w'

# Shell commands that set released_version, and set is_supported to whether the working tree promises compatibility
# with that release.
IS_RELEASE_SUPPORTED = \
	git cat-file -e $(RELEASED) || { echo "this clone lacks the release; run git fetch origin $(RELEASED)"; exit 1; }; \
	released_version=$$(git show $(RELEASED):internal/release/release.go | awk '$$1 == "Current" { print $$4 }'); \
	first_version=$$(awk '$$1 == "First" { print $$4 }' internal/release/release.go); \
	is_supported=false; if [ $$(($$released_version)) -ge $$(($$first_version)) ]; then is_supported=true; fi

# While the recorded release is unsupported, bin/upgrade lacks it, and the tests use the working tree in its place.
test-upgrade: $(PYENV)/ready ## Upgrade a loaded cluster from the previous release, roll it back, and finalize
	rm -rf $(UPGRADE) && mkdir -p $(UPGRADE)/source
	$(IS_RELEASE_SUPPORTED); if $$is_supported; then \
		git archive $(RELEASED) | tar -x -C $(UPGRADE)/source && \
		$(GO) -C $(UPGRADE)/source $(UPGRADE_BUILD) -o $(UPGRADE)/released ./cmd/kvtier && \
		printf %s $$released_version >$(UPGRADE)/released-version && \
		mv $(UPGRADE)/source/client/python/src $(UPGRADE)/python-released; \
	else cp -r client/python/src $(UPGRADE)/python-released; fi
	rm -rf $(UPGRADE)/source
	cp -r client/python/src $(UPGRADE)/python-current
	$(GO) $(UPGRADE_BUILD) -tags invariants -o $(UPGRADE)/current ./cmd/kvtier
	$(GO) run ./test/overlay -next $(UPGRADE)
	$(GO) $(UPGRADE_BUILD) -tags invariants -overlay $(UPGRADE)/overlay.json -o $(UPGRADE)/next ./cmd/kvtier
	KVTIER_BIN=$(UPGRADE)/current KVTIER_UPGRADE=$(UPGRADE) KVTIER_PYTHON="$(CURDIR)/$(PYENV)/bin/python" \
		$(GO_TEST) -tags e2e,upgrade,invariants -count=1 -timeout 20m -run '^TestUpgrade' $(TESTFLAGS) ./test/e2e

# Installs the client alone, and then the wheel with the command, in a clean environment with only their
# declared dependencies.
WHEEL_TEST := bin/wheel-test

test-wheel: wheel
	rm -rf $(WHEEL_TEST)
	$(PYTHON) -m venv $(WHEEL_TEST)
	$(WHEEL_TEST)/$(PIP_INSTALL) ./client/python
	$(WHEEL_TEST)/bin/python -m kvtier.check --socket /nonexistent.sock | grep 'kvtier serve' >/dev/null
	$(WHEEL_TEST)/bin/python client/python/tests/support/installed_wheel.py bin/kvtier
	$(WHEEL_TEST)/$(PIP_INSTALL) --force-reinstall --no-deps bin/wheel/*.whl
	$(WHEEL_TEST)/bin/python client/python/tests/support/installed_wheel.py $(WHEEL_TEST)/bin/kvtier
	$(WHEEL_TEST)/bin/kvtier run --ram 256MiB --nvme 0 -- $(WHEEL_TEST)/bin/python -m kvtier.check
	grep -q google.golang.org/grpc $(WHEEL_TEST)/lib/*/site-packages/kvtier-*/licenses/THIRD_PARTY_NOTICES

SOAK ?= 20m

soak: build-invariants ## Run a cluster under kills, pauses and partitions, and report its resource use over time
	@! .ci/lacking $@ | sed 's/^/$@ needs /' | grep .
	KVTIER_SOAK=$(SOAK) $(WITH_CHECKED_DAEMON) \
		$(GO_TEST) -tags e2e,invariants -count=1 -timeout 24h -v -run TestSoak ./test/e2e

SEED   ?= 0
ROUNDS ?= 200

torture: ## Run the randomized and crash tests for hours, with the race detector
	KVTIER_TORTURE=$(ROUNDS) KVTIER_SEED=$(SEED) \
		$(MAKE) test-race RACE_FLAGS='-tags e2e,pebblegozstd -count=1 -timeout 12h'

FUZZTIME ?= 2m

fuzz: ## Fuzz the gRPC services and the router API of a running node, for FUZZTIME each
	$(GO) test -tags invariants ./server -run '^$$' -fuzz '^FuzzServices$$' -fuzztime $(FUZZTIME) -fuzzminimizetime 1x
	$(GO) test -tags invariants ./server -run '^$$' -fuzz '^FuzzRouterAPI$$' -fuzztime $(FUZZTIME) -fuzzminimizetime 1x
