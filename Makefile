# Run "make help" for the list of targets.
# Building needs Go 1.26. The tests also need Python 3.10 or later, gcc and g++.

# On an unsupported system, the demos and tests stop before anything is built. The container works on a copy, so
# that it leaves no files of root in the clone.
HOST := $(shell uname -s)/$(shell uname -m)
ifeq ($(filter Linux/x86_64 Linux/aarch64 Linux/arm64,$(HOST)),)
ifneq ($(filter demo% test%,$(MAKECMDGOALS)),)
DOCKER_ARCH  := $(if $(filter %/arm64 %/aarch64,$(HOST)),arm64,amd64)
DOCKER_SETUP := $(if $(filter-out demo,$(MAKECMDGOALS)),apt-get update && apt-get install -y python3-venv && )
$(info docker run --rm --init --platform linux/$(DOCKER_ARCH) -v "$(CURDIR)":/src:ro -w /kvtier golang:1.26-bookworm \
	sh -c '$(DOCKER_SETUP)cp -r /src/. . && make clean $(MAKECMDGOALS)')
$(error kvtier needs Linux on amd64 or arm64, not $(HOST); run the Docker command above)
endif
endif

GO      ?= go
PYTHON  ?= python3
VERSION ?= $(shell git describe --always --dirty 2>/dev/null || echo unknown)
LDFLAGS := -s -w -X main.version=$(VERSION)

# Builds, tests and tools all use these settings, so that they share one build cache.
export CGO_ENABLED := 0
export GOFLAGS     := $(sort $(shell $(GO) env GOFLAGS) -trimpath)

# Everything that make generates or installs goes under bin/.
PYENV     := bin/python
ENGINES   := bin/engines
PINNED    := bin/engines-pinned
LATEST    := bin/engines-latest
PEERS     := bin/peers
MOONCAKE  := bin/mooncake
TOOLS     := bin/tools
PYPROTO   := $(TOOLS)/protoc-python
CUDA_H    := $(TOOLS)/cuda-headers
PTXAS     := $(TOOLS)/ptxas
MKDOCS    := $(TOOLS)/mkdocs
PLOTS     := $(TOOLS)/matplotlib
NGINX     := $(TOOLS)/nginx
K8S       := $(TOOLS)/kubernetes
SEAWEED   := $(TOOLS)/seaweedfs
CUDA_STUB := bin/libcuda-stub.so
GPU_CHECK := bin/gpu-check
GUESTS    := bin/guests
K8S_ROOTS := bin/kubernetes

PIP_INSTALL := bin/pip install -q --disable-pip-version-check
LINTER      := $(GO) tool -modfile=.ci/lint/go.mod golangci-lint

.PHONY: build static wheel demo demo-engine demo-migration demo-failover gpu-check clean help \
	dist dist-packages release-draft vulncheck lint-workflows \
	bench bench-scale bench-record bench-peers bench-vllm bench-cluster bench-cluster-check bench-plots \
	test test-go test-python test-race test-e2e test-e2e-go test-e2e-python test-failpoints test-wheel \
	test-engines test-vllm-releases test-budgets test-shapes test-console test-s3 test-deploy test-monitoring test-platforms \
	test-kubernetes test-all test-llmd-picker soak torture fuzz engines \
	lint lint-go lint-python lint-cuda fmt docs docs-reference proto proto-python proto-check ptx ptx-check

# --- Build and run

build: ## Build bin/kvtier, which loads the CUDA driver at run time if there is one, and bin/kvtier-bench
	$(GO) build -ldflags '$(LDFLAGS)' -o bin/ ./cmd/kvtier ./cmd/kvtier-bench

static: ## Build bin/kvtier-static, a static binary without CUDA or RDMA support
	$(GO) build -tags nocuda -ldflags '$(LDFLAGS)' -o bin/kvtier-static ./cmd/kvtier

WHEEL_WORK := bin/wheel-work

wheel: build ## Build a wheel with the Python package and the kvtier command into bin/wheel
	rm -rf bin/wheel $(WHEEL_WORK) && mkdir -p bin/wheel
	$(PYTHON) -m venv $(WHEEL_WORK)
	$(WHEEL_WORK)/bin/pip wheel -q --disable-pip-version-check --no-deps -w $(WHEEL_WORK) ./client/python
	GO=$(GO) deploy/packaging/notices.sh >$(WHEEL_WORK)/notices
	$(PYTHON) deploy/packaging/add_command.py $(WHEEL_WORK)/*.whl $(TARGET_ARCH) bin/kvtier $(WHEEL_WORK)/notices bin/wheel

demo: build ## Replay generated agent traffic through a local node and kill the node halfway
	bin/kvtier demo

demo-engine: build $(ENGINES)/ready ## Measure TTFT with a small model in transformers and vLLM
	$(ENGINE_PYTHON) examples/transformers_demo.py --kvtier bin/kvtier
	$(ENGINE_PYTHON) examples/vllm_demo.py --kvtier bin/kvtier

demo-migration: build $(ENGINES)/ready $(NGINX) ## Drain a node mid-conversation, with two vLLM servers and nginx
	$(ENGINE_PYTHON) examples/migration_demo.py --kvtier bin/kvtier

demo-failover: build $(ENGINES)/ready $(NGINX) ## Kill a vLLM server and its node mid-reply, and continue on another
	$(ENGINE_PYTHON) examples/failover_demo.py --kvtier bin/kvtier

bench: build ## Run the single-node benchmarks ("kvtier-bench --help" lists the others)
	bin/kvtier-bench local $(BENCHFLAGS)
	bin/kvtier-bench commit $(BENCHFLAGS)
	bin/kvtier-bench nvme $(BENCHFLAGS)

# Each phase runs in its own process. SCALE=8 runs them at an eighth of the size.
SCALE        ?= 1
SCALE_PHASES ?= Node Directory CatchUp

bench-scale: ## Measure the metadata of a full-size node and of a 64-node directory (needs 16 GiB)
	$(GO) run ./internal/check/failpoint/overlay -hollow bin/hollow
	$(GO) build -ldflags '-s -w' -overlay bin/hollow/overlay.json -o bin/hollow/ ./cmd/kvtier
	$(GO_TEST) -c -tags scale -overlay bin/hollow/overlay.json -o bin/hollow/ ./bench/scale
	for phase in $(SCALE_PHASES); do KVTIER_HOLLOW_BIN=$(CURDIR)/bin/hollow/kvtier bin/hollow/scale.test \
		-test.v -test.timeout 1h -test.run "^Test$$phase\$$" -divisor $(SCALE) || exit 1; done

# These targets write JSON to RESULTS. To publish a run, set it to docs/benchmarks and run bench-plots.
RESULTS    ?= bin/results
BENCHFLAGS ?=

bench-record: build ## Run each benchmark of docs/benchmarks.md several times and keep the results
	$(PYTHON) bench/scripts/record.py --json $(RESULTS)/kvtier.json $(BENCHFLAGS)

bench-peers: build $(PEERS)/ready ## Compare with Redis, Mooncake Store and LMCache (installs 6 GB)
	$(PEERS)/bin/python bench/scripts/peers.py --json $(RESULTS)/peers.json $(BENCHFLAGS)

bench-vllm: build $(ENGINES)/ready ## Compare kvtier with vLLM's own offloading and LMCache, on CPU vLLM
	PYTHONPATH=bench/scripts:examples:client/python/src:$(ENGINES)/lmcache $(ENGINE_PYTHON) \
		bench/scripts/vllm_chat.py --json $(RESULTS)/vllm.json $(BENCHFLAGS)

# PYTHONHASHSEED gives all engines the same block hashes. Further threads would only spin.
BENCH_CLUSTER = PYTHONHASHSEED=0 OMP_NUM_THREADS=1 GOMAXPROCS=1 VLLM_LOGGING_LEVEL=ERROR DO_NOT_TRACK=1 \
	PYTHONPATH=bench/scripts:examples:client/python/src:client/python/tests:$(ENGINES)/lmcache:$(MOONCAKE) \
	$(ENGINE_PYTHON) -m cluster

bench-cluster: build $(ENGINES)/ready $(MOONCAKE)/ready ## Compare vLLM's prefill with kvtier and its peers, on one and three servers (about three hours)
	$(BENCH_CLUSTER) --json $(RESULTS)/cluster.json $(BENCHFLAGS)

bench-cluster-check: build $(ENGINES)/ready ## Check the prefill and disk writes of one short run of bench-cluster
	$(BENCH_CLUSTER) --check

bench-plots: $(PLOTS)/ready ## Redraw the plots and tables of docs/benchmarks.md from docs/benchmarks/*.json
	$(PLOTS)/bin/python bench/scripts/publish.py

# The stub driver builds only on and for amd64. Elsewhere, build tags leave out the Go tests that need it.
TARGET_ARCH    = $(shell $(GO) env GOARCH)
STUB_IF_AMD64  = $(if $(filter amd64-amd64,$(TARGET_ARCH)-$(shell $(GO) env GOHOSTARCH)),$(CUDA_STUB))
WHEEL_PLATFORM = manylinux2014_$(if $(filter arm64,$(TARGET_ARCH)),aarch64,x86_64)

# Of the client's dependencies, vLLM lacks only xxhash. The package has it for each Python that vLLM supports.
gpu-check: $(STUB_IF_AMD64) ## Package bin/gpu-check; copy it to a GPU machine and execute its run.sh
	rm -rf $(GPU_CHECK) && mkdir -p $(GPU_CHECK)/kernels
	$(GO) build -ldflags '$(LDFLAGS)' -o $(GPU_CHECK)/check ./bench/gpucheck
	$(GO) build -ldflags '$(LDFLAGS)' -o $(GPU_CHECK)/kvtier ./cmd/kvtier && gzip $(GPU_CHECK)/kvtier
	$(GO) test -ldflags '-s -w' -c -o $(GPU_CHECK)/conformance.test ./gpu/cuda
	cp $(STUB_IF_AMD64) bench/gpucheck/*.py bench/gpucheck/run.sh bench/scripts/host_offloading.py $(GPU_CHECK)/
	$(PYTHON) -m pip install -q --disable-pip-version-check --no-deps --no-compile --target $(GPU_CHECK)/python ./client/python
	for version in 3.11 3.12 3.13 3.14; do \
		$(PYTHON) -m pip download -q --disable-pip-version-check --only-binary :all: --python-version $$version \
			--platform $(WHEEL_PLATFORM) -d $(GPU_CHECK) xxhash==4.1.0 && \
		$(PYTHON) -m zipfile -e $(GPU_CHECK)/*.whl $(GPU_CHECK)/python && rm $(GPU_CHECK)/*.whl || exit 1; done
	cp gpu/cuda/kernels/*.cu gpu/cuda/kernels/*.h gpu/cuda/kernels/*.ptx.gz $(GPU_CHECK)/kernels/
	@test $$(du -sm $(GPU_CHECK) | cut -f1) -le 64 || { echo "$(GPU_CHECK) exceeds 64 MiB"; exit 1; }

# One Go release builds all released binaries, so that anyone can reproduce them.
WITH_RELEASE_TOOLS := GOTOOLCHAIN=go1.26.12 PATH="$$PATH:$(CURDIR)/$(K8S)/bin"

dist: dist-packages $(K8S)/ready ## Build the archives, packages, wheels, chart, image and SBOMs of a release into dist/
	$(WITH_RELEASE_TOOLS) PYTHON=$(PYTHON) deploy/packaging/dist.sh

dist-packages:
	.ci/need-packages buildah ibverbs-providers

release-draft: ## Upload dist/ as a draft of the GitHub release for the current tag (needs gh)
	tag=$$(git describe --tags --exact-match) && ls dist/kvtier-$${tag#v}.tgz && \
		awk -v version=$${tag#v} '/^## / { inside = ($$2 == version); next } inside' CHANGELOG.md | \
		gh release create $$tag dist/* --draft --verify-tag --notes-file -

clean: ## Remove bin/ and dist/
	rm -rf bin dist

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z%0-9-]+:.*## / { printf "  %-16s %s\n", $$1, $$2 }' Makefile

# --- Tests

# Narrow a run with, for example: make test-go PKGS=./tier/... TESTFLAGS='-run Fetch -count=10'
PKGS        ?= ./...
TESTFLAGS   ?=
PYTESTFLAGS ?=

WITH_STUB   := KVTIER_CUDA_STUB=$(CURDIR)/$(CUDA_STUB)
WITH_DAEMON := KVTIER_BIN=$(CURDIR)/bin/kvtier
GO_TEST     := $(GO) test -vet=off
PYTEST      := $(WITH_STUB) $(WITH_DAEMON) $(PYENV)/bin/python -m pytest client/python $(PYTESTFLAGS)

test: test-go test-python ## Run the unit tests of every Go and Python package

test-go: $(STUB_IF_AMD64)
	$(WITH_STUB) $(GO_TEST) -short -parallel 8 $(TESTFLAGS) $(PKGS)

test-python: build $(PYENV)/ready
	$(PYTEST) -m "not e2e"

# The race detector needs cgo. The pebblegozstd tag avoids compiling Pebble's C zstd, which the
# released binary does not use.
#
# In Go 1.26, the race detector can crash when two threads access the timers of one synctest bubble.
# Packages that simulate clusters in fake time therefore run on one CPU.
RACE_TEST      := $(WITH_STUB) CGO_ENABLED=1 $(GO_TEST) -race -tags pebblegozstd
RACE_FLAGS     ?= -short -timeout 20m
FAKE_TIME_PKGS := /server/(cluster(/(directory|member|peer|transport))?|sessions(/drainrebalance)?)$$

test-race: $(STUB_IF_AMD64) ## Run the Go unit tests with the race detector and invariant checks
	$(GO) list $(PKGS) > bin/race-packages
	grep -Ev '$(FAKE_TIME_PKGS)' bin/race-packages | xargs -r env $(RACE_TEST) $(RACE_FLAGS) $(TESTFLAGS)
	grep -E '$(FAKE_TIME_PKGS)' bin/race-packages | xargs -r env $(RACE_TEST) $(RACE_FLAGS) $(TESTFLAGS) -cpu 1

test-e2e: test-e2e-go test-failpoints test-e2e-python test-wheel ## Run multi-process and full-length tests

# -count=1 is needed because the test cache does not notice a rebuilt daemon.
test-e2e-go: build $(STUB_IF_AMD64)
	$(WITH_STUB) $(WITH_DAEMON) $(GO_TEST) -tags e2e -count=1 -timeout 30m $(TESTFLAGS) $(PKGS)

test-e2e-python: build $(CUDA_STUB) $(PYENV)/ready $(NGINX)
	$(PYTEST) -m e2e

# Negative controls: inject bugs through a build overlay and check that the tests detect them.
FAILPOINT_FLAGS := -tags e2e,failpoint -overlay bin/failpoints/overlay.json

test-failpoints:
	$(GO) run ./internal/check/failpoint/overlay bin/failpoints
	$(GO) build $(FAILPOINT_FLAGS) -o bin/failpoints/ ./cmd/kvtier ./cmd/kvtier-bench
	KVTIER_BIN=$(CURDIR)/bin/failpoints/kvtier $(GO_TEST) $(FAILPOINT_FLAGS) -count=1 -timeout 30m \
		-run Failpoint $(TESTFLAGS) $$(find ./internal ./server ./tier -name failpoint_test.go -printf '%h\n')

# The programs are the recorded release, the working tree, and an overlay that imitates the release after the tree's.
RELEASED      ?= $(shell grep -v '^[^0-9a-f]' internal/release/released-commit)
UPGRADE       := $(CURDIR)/bin/upgrade
UPGRADE_BUILD := build -buildvcs=false -ldflags '-s -w'

.PHONY: test-upgrade
test-upgrade: $(PYENV)/ready ## Upgrade a loaded cluster from the previous release, roll it back, and finalize
	@git cat-file -e $(RELEASED) || { echo "this clone lacks the release; run git fetch origin $(RELEASED)"; exit 1; }
	rm -rf $(UPGRADE) && mkdir -p $(UPGRADE)/source
	git archive $(RELEASED) | tar -x -C $(UPGRADE)/source
	$(GO) -C $(UPGRADE)/source $(UPGRADE_BUILD) -o $(UPGRADE)/released ./cmd/kvtier
	cd $(UPGRADE) && awk '$$1 == "Current" { printf "%s", $$4 }' source/internal/release/release.go >released-version
	mv $(UPGRADE)/source/client/python/src $(UPGRADE)/python-released && rm -rf $(UPGRADE)/source
	cp -r client/python/src $(UPGRADE)/python-current
	$(GO) $(UPGRADE_BUILD) -o $(UPGRADE)/current ./cmd/kvtier
	$(GO) run ./internal/check/failpoint/overlay -next $(UPGRADE)
	$(GO) $(UPGRADE_BUILD) -overlay $(UPGRADE)/overlay.json -o $(UPGRADE)/next ./cmd/kvtier
	KVTIER_BIN=$(UPGRADE)/current KVTIER_UPGRADE=$(UPGRADE) KVTIER_PYTHON=$(CURDIR)/$(PYENV)/bin/python \
		$(GO_TEST) -tags e2e,upgrade -count=1 -timeout 20m -run '^TestUpgrade' $(TESTFLAGS) ./internal/e2e

# Installs the client alone, and then the wheel with the command, in a clean environment with only their
# declared dependencies.
WHEEL_TEST := bin/wheel-test

test-wheel: wheel
	rm -rf $(WHEEL_TEST)
	$(PYTHON) -m venv $(WHEEL_TEST)
	$(WHEEL_TEST)/$(PIP_INSTALL) ./client/python
	$(WHEEL_TEST)/bin/python -m kvtier.check --socket /nonexistent.sock | grep 'kvtier serve' >/dev/null
	$(WHEEL_TEST)/bin/python client/python/tests/wheel.py bin/kvtier
	$(WHEEL_TEST)/$(PIP_INSTALL) --force-reinstall --no-deps bin/wheel/*.whl
	$(WHEEL_TEST)/bin/python client/python/tests/wheel.py $(WHEEL_TEST)/bin/kvtier
	$(WHEEL_TEST)/bin/kvtier run --ram 256MiB --nvme 0 -- $(WHEEL_TEST)/bin/python -m kvtier.check
	grep -q google.golang.org/grpc $(WHEEL_TEST)/lib/*/site-packages/kvtier-*/licenses/THIRD_PARTY_NOTICES

# Each engine group runs in its own process, because vLLM allows one connector per process and some
# groups have private packages in $(ENGINES)/GROUP.
ENGINE_GROUPS      := scheduling vllm inplace audit models transformers tier lmcache sglang run examples sessions events pinned
tests-scheduling   := engine_vllm_scheduling.py engine_vllm_copy.py engine_vllm_parallel.py engine_vllm_identity.py \
	engine_vllm_weights.py engine_vllm_inputs.py engine_vllm_usage.py engine_vllm_audit.py engine_vllm_grants.py \
	engine_vllm_sharing.py engine_vllm_nans.py engine_vllm_hybrid.py
tests-audit        := engine_vllm_audit_model.py
tests-inplace      := engine_vllm_inplace.py
tests-models       := engine_vllm_models.py
tests-vllm         := engine_vllm.py engine_vllm_config.py engine_vllm_serve.py engine_vllm_serve_weights.py \
	engine_vllm_serve_caching.py
tests-transformers := engine_transformers.py engine_transformers_kinds.py engine_pool.py engine_tensors.py
tests-tier         := engine_vllm_tier.py engine_vllm_tier_config.py engine_vllm_tier_serve.py
tests-lmcache      := engine_lmcache.py engine_lmcache_serve.py
tests-sglang       := engine_sglang.py engine_sglang_pools.py engine_sglang_linker.py engine_sglang_serve.py
tests-run          := engine_run.py
tests-examples     := engine_examples.py
tests-sessions     := engine_vllm_sessions.py
tests-events       := engine_vllm_events.py
tests-llmd         := engine_llmd.py

# Cached bytecode halves an engine's startup time.
ENGINE_PYTHON := PYTHONDONTWRITEBYTECODE= $(ENGINES)/bin/python

ENGINE_SUITES := $(ENGINE_GROUPS:%=test-engine-%) test-vllm-releases test-engine-llmd demo-migration demo-failover

test-engines: $(ENGINE_SUITES) ## Test the adapters with real engines (installs two environments, 15 GB in total)

test-engine-%: build $(CUDA_STUB) $(ENGINES)/ready ## Test one engine group, such as test-engine-vllm
	$(WITH_STUB) $(WITH_DAEMON) PYTHONPATH=$(ENGINES)/$* $(ENGINE_PYTHON) -m pytest -rs --durations=3 \
		$(PYTESTFLAGS) $(addprefix client/python/tests/,$(tests-$*))

test-engine-run: wheel
test-engine-events: $(ENGINES)/llmd
test-engine-llmd: test-llmd-picker

# Without optimization, llm-d's dependencies compile in a few minutes. They need a newer Go, which the
# go command downloads.
LLMD_GO    := GOTOOLCHAIN=go1.27.5 $(GO) -C deploy/llmd
LLMD_FLAGS := -gcflags='all=-N -l -dwarf=false'

test-llmd-picker: ## Test the plug-in for llm-d, and build the picker that test-engine-llmd runs
	$(LLMD_GO) test -vet=off $(LLMD_FLAGS) .
	$(LLMD_GO) build $(LLMD_FLAGS) -o $(CURDIR)/bin/llmd/ . ./testdata/pick

# vLLM's official wheel has no CPU kernels. These variables make it use host tensors and run Triton
# kernels in the interpreter.
WHEEL_ENV := VLLM_TARGET_DEVICE=cpu CUDA_VISIBLE_DEVICES= TRITON_INTERPRET=1 $(WITH_STUB) $(WITH_DAEMON) \
	PYTHONDONTWRITEBYTECODE=

# These test the official wheel in the environment $1, and print its version.
wheel-pytest = $(WHEEL_ENV) $1/bin/python -m pytest -rs --durations=3 $(PYTESTFLAGS)
test-wheel-in = $(wheel-pytest) $(addprefix client/python/tests/,$(tests-scheduling) engine_vllm_tier.py) && \
	$(wheel-pytest) client/python/tests/engine_vllm_triton.py
vllm-version-in = $1/bin/python -c 'import importlib.metadata as m; print(m.version("vllm"))'

test-engine-pinned: build $(CUDA_STUB) $(PINNED)/ready ## Test the vLLM adapters with the newest supported release
	$(call test-wheel-in,$(PINNED))

test-engine-latest: build $(CUDA_STUB) ## Test the vLLM adapters with the newest release, if it is not the pinned one
	$(call install-vllm,$(LATEST),--upgrade-package vllm vllm)
	if [ "$$($(call vllm-version-in,$(LATEST)))" = $(PINNED_VLLM) ]; then echo "$(PINNED_VLLM) is the newest"; \
		else $(call test-wheel-in,$(LATEST)); fi

test-vllm-releases: $(PYENV)/ready ## Compare the source of the vLLM releases that share pages
	$(PYENV)/bin/python -m pytest $(PYTESTFLAGS) client/python/tests/engine_vllm_releases.py

# These run the CUDA build of PyTorch on a recording CUDA runtime, which must be loaded first.
test-budgets: build $(PINNED)/ready $(ENGINES)/ready ## Check what the vLLM connector and the SGLang linker cost, and their waits for the device
	$(WITH_DAEMON) PYTHONDONTWRITEBYTECODE= $(PINNED)/bin/python -m pytest $(PYTESTFLAGS) \
		client/python/tests/engine_vllm_copy_budgets.py
	$(WHEEL_ENV) CUDA_VISIBLE_DEVICES=0,1,2,3,4,5,6,7 $(PINNED)/bin/python -m pytest $(PYTESTFLAGS) \
		$(addprefix client/python/tests/engine_vllm_,traffic_budgets.py budgets.py waits.py)
	$(WITH_DAEMON) PYTHONPATH=$(ENGINES)/sglang $(ENGINE_PYTHON) -m pytest $(PYTESTFLAGS) \
		client/python/tests/engine_sglang_budgets.py

# The replays with nodes of 1 GiB take several minutes, so .ci/run leaves them out.
test-shapes: build $(PINNED)/ready ## Test public models at their real size, and the hits of recurrent hybrids
	$(WITH_DAEMON) PYTHONDONTWRITEBYTECODE= $(PINNED)/bin/python -m pytest $(PYTESTFLAGS) \
		client/python/tests/engine_vllm_shapes.py
	$(call wheel-pytest,$(PINNED)) $(addprefix client/python/tests/engine_vllm_,hybrid.py hybrid_prefill.py)

# Needs micromamba, to install SeaweedFS.
test-s3: $(SEAWEED)/ready ## Test the object store on SeaweedFS, behind a proxy that injects faults
	PATH="$(CURDIR)/$(SEAWEED)/bin:$$PATH" $(GO_TEST) -tags s3 -count=1 -run ObjectStoreOnS3 $(TESTFLAGS) ./server

# Needs micromamba, to install Helm and GoReleaser. It builds for amd64 and arm64.
test-deploy: build dist $(K8S)/ready ## Test the Helm chart's templates and the packages
	$(WITH_RELEASE_TOOLS) $(WITH_DAEMON) $(GO_TEST) -tags deploy -count=1 -timeout 30m $(TESTFLAGS) ./deploy

# Needs root, micromamba and cgroup v1.
test-kubernetes: build dist-packages $(K8S)/ready $(K8S_ROOTS)/ready ## Test the images and the Helm chart under three kubelets
	PATH="$(CURDIR)/bin:$(CURDIR)/$(K8S)/bin:$$PATH:/usr/sbin" $(WITH_DAEMON) \
		$(GO_TEST) -tags kubernetes -count=1 -timeout 0 -v $(TESTFLAGS) ./deploy

test-console: build ## Test the web console in Chromium, and save screenshots in bin/screenshots
	command -v chromium >/dev/null || .ci/need-packages chromium fonts-dejavu-core
	rm -rf bin/screenshots && mkdir bin/screenshots
	KVTIER_SCREENSHOTS=$(CURDIR)/bin/screenshots $(WITH_DAEMON) \
		$(GO_TEST) -tags console -count=1 -parallel 3 $(TESTFLAGS) ./server/api/console

test-monitoring: ## Test the dashboard and the alerts with Prometheus
	{ command -v prometheus && command -v promtool; } >/dev/null || .ci/need-packages prometheus
	$(GO_TEST) -tags monitoring -count=1 -run 'AlertRules|EveryPanel' $(TESTFLAGS) ./deploy/monitoring

# The Debian release, architecture and kernel package of each guest.
GUEST_KERNELS        := 5.10-amd64 6.1-amd64 6.12-arm64-16k
guest-5.10-amd64     := bullseye amd64 linux-image-amd64
guest-6.1-amd64      := bookworm amd64 linux-image-amd64
guest-6.12-arm64-16k := trixie arm64 linux-image-arm64-16k

test-platforms: $(GUEST_KERNELS:%=$(GUESTS)/%/ready) ## Test on other kernels, on arm64 and across a power cut, in qemu
	for arch in amd64 arm64; do \
		GOARCH=$$arch $(GO) build -ldflags '$(LDFLAGS)' -o $(GUESTS)/$$arch/kvtier ./cmd/kvtier && \
		GOARCH=$$arch $(GO_TEST) -c -tags platforms -ldflags '-s -w' -o $(GUESTS)/$$arch/ ./internal/platforms || exit 1; done
	$(GO) run ./internal/check/failpoint/overlay bin/failpoints
	GOARCH=amd64 $(GO) build $(FAILPOINT_FLAGS) -ldflags '-s -w' -o $(GUESTS)/amd64/kvtier-failpoints ./cmd/kvtier
	PATH="$$PATH:/usr/sbin" KVTIER_GUESTS=$(CURDIR)/$(GUESTS) \
		$(GO_TEST) -tags platforms -count=1 -timeout 45m $(TESTFLAGS) ./internal/platforms

# Each published benchmark runs at a tiny size, on generated traces and a model with random weights. The figures
# mean nothing. test-engine-examples runs the Python client's benchmark.
TINY         := bin/tiny
RUN_TINY     := env -u KVTIER_TRACES $(MAKE) RESULTS=$(TINY)/results
BENCH_SUITES := $(addprefix test-bench-,record scale peers vllm cluster plots)

TINY_CHATS := --model $(TINY)/model --chats 4 --concurrency 1 --overflow-turns 1 \
	--document-tokens 128 --message-tokens 8 --reply-tokens 2

# Every system, and every scenario. Each product has its own code for a restart and for a scale-in.
TINY_CLUSTER_CASES := round-robin/* restart/* scale-in/* large-disks/* 2x/* sticky/kvtier-ram roomy/kvtier-ram

.PHONY: test-bench $(BENCH_SUITES)
test-bench: $(BENCH_SUITES) ## Run every published benchmark at a tiny size

test-bench-record: build
	$(RUN_TINY) bench BENCHFLAGS=--tiny
	bin/kvtier-bench object-store --tiny
	mkdir -p $(TINY) && bin/kvtier-bench trace | sed -n 1,200p >$(TINY)/conversation_trace.jsonl
	$(RUN_TINY) bench-record KVTIER_TRACES=$(TINY) BENCHFLAGS='--runs 1 -- --tiny'

test-bench-scale:
	$(RUN_TINY) bench-scale SCALE=256

test-bench-peers:
	$(RUN_TINY) bench-peers BENCHFLAGS='--rounds 1'

# Most of the time goes to starting 18 engines, so each has only one process. With LMCache, vLLM fails to start
# in that way.
test-bench-vllm: $(ENGINES)/ready
	PYTHONPATH=examples:client/python/src $(ENGINE_PYTHON) -c 'import model; model.save_random_model("$(TINY)/model")'
	$(RUN_TINY) bench-vllm VLLM_ENABLE_V1_MULTIPROCESSING=0 \
		BENCHFLAGS='$(TINY_CHATS) --modes none offloading_cpu offloading_file copy in_place'
	$(RUN_TINY) bench-vllm RESULTS=$(TINY)/lmcache BENCHFLAGS='$(TINY_CHATS) --modes lmcache'

test-bench-cluster:
	rm -f $(TINY)/results/cluster.json
	$(RUN_TINY) bench-cluster BENCHFLAGS="--runs 1 --requests 20 $(TINY_CLUSTER_CASES:%='%')"

# This works on a copy of the page: first with the published results, and then with those of the targets above.
test-bench-plots:
	rm -rf $(TINY)/docs && mkdir -p $(TINY)/docs && cp -r docs/benchmarks docs/benchmarks.md $(TINY)/docs
	$(RUN_TINY) bench-plots KVTIER_DOCS=$(TINY)/docs
	for file in $(TINY)/results/*.json; do [ ! -e $$file ] || cp $$file $(TINY)/docs/benchmarks; done
	$(RUN_TINY) bench-plots KVTIER_DOCS=$(TINY)/docs

# test-e2e-go includes the tests of test-go, at full length.
SUITES ?= lint lint-workflows test-python test-e2e-go test-failpoints test-e2e-python test-wheel test-race \
	test-upgrade test-s3 test-console test-monitoring test-deploy ptx-check test-budgets test-shapes $(ENGINE_SUITES) \
	$(BENCH_SUITES) test-platforms test-kubernetes test-engine-latest

test-all: ## Run every suite that has not passed on these sources yet, and print each one's result and time
	@.ci/test-all $(SUITES)

SOAK ?= 20m

soak: build ## Run a cluster under kills, pauses and partitions, and report its resource use over time
	KVTIER_SOAK=$(SOAK) $(WITH_DAEMON) $(GO_TEST) -tags e2e -count=1 -timeout 24h -v -run TestSoak ./internal/e2e

SEED   ?= 0
ROUNDS ?= 200

torture: ## Run the randomized and crash tests for hours, with the race detector
	KVTIER_TORTURE=$(ROUNDS) KVTIER_SEED=$(SEED) \
		$(MAKE) test-race RACE_FLAGS='-tags e2e,pebblegozstd -count=1 -timeout 12h'

FUZZTIME ?= 2m

fuzz: ## Fuzz the gRPC services and the router API of a running node, for FUZZTIME each
	$(GO) test ./server -run '^$$' -fuzz '^FuzzServices$$' -fuzztime $(FUZZTIME) -fuzzminimizetime 1x
	$(GO) test ./server -run '^$$' -fuzz '^FuzzRouterAPI$$' -fuzztime $(FUZZTIME) -fuzzminimizetime 1x

# --- Lint and documentation

lint: lint-go lint-python lint-cuda proto-check docs ## Run all linters and check generated code and docs

# Packages with architecture-specific or low-level code.
PER_ARCH := ./gpu ./gpu/cuda ./gpu/gputest ./gpu/host/... ./paging/... ./tier/hbm ./tier/ram

lint-go:
	$(LINTER) run ./...
	$(GO) build -tags nocuda ./...
	GOARCH=arm64 $(GO) vet $(PER_ARCH)

RUFF := cd client/python && $(CURDIR)/$(PYENV)/bin/ruff --config pyproject.toml

lint-python: $(PYENV)/ready
	$(RUFF) check . ../../examples ../../bench/scripts ../../bench/gpucheck
	$(RUFF) format --check . ../../examples ../../bench/scripts ../../bench/gpucheck
	cd client/python && $(CURDIR)/$(PYENV)/bin/mypy

lint-cuda: $(CUDA_H)/ready
	$(PYTHON) gpu/cuda/abi_check.py "$$(dirname "$$(find $(CUDA_H)/ -name cuda.h)")"

lint-workflows: $(K8S)/ready ## Check the GitHub workflows with actionlint (needs micromamba)
	$(K8S)/bin/actionlint

vulncheck: $(TOOLS)/pip-audit/ready ## Look up known vulnerabilities of the binaries' and the Python client's dependencies
	$(WITH_RELEASE_TOOLS) $(GO) run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./cmd/...
	$(TOOLS)/pip-audit/bin/pip-audit --strict client/python

fmt: $(PYENV)/ready ## Format the Go and Python code
	$(LINTER) fmt ./...
	$(RUFF) format . ../../examples ../../bench/scripts ../../bench/gpucheck

docs: $(MKDOCS)/ready ## Build the documentation site into bin/site
	$(MKDOCS)/bin/mkdocs build --strict

docs-reference: ## Regenerate the CLI, configuration and metrics reference
	$(GO) test ./cmd/kvtier -run TestReferenceDocs -update

# --- Generated code

# proto-check redirects PROTO_OUT to compare fresh output with the checked-in files.
PROTO_OUT ?= .
PROTOC    := $(PYPROTO)/bin/python -m grpc_tools.protoc -I proto
PY_OUT    := $(PROTO_OUT)/client/python/src

proto: proto-python $(TOOLS)/buf ## Regenerate the Go and Python protobuf code
	PATH="$(CURDIR)/$(TOOLS):$$PATH" buf generate --template proto/buf.gen.yaml --output $(PROTO_OUT)

proto-python: $(PYPROTO)/ready
	@mkdir -p $(PY_OUT)
	$(PROTOC) --python_out=$(PY_OUT) --pyi_out=$(PY_OUT) $(patsubst %,kvtier/v1/%.proto,types directory pages sessions)
	$(PROTOC) --grpc_python_out=$(PY_OUT) kvtier/v1/pages.proto kvtier/v1/sessions.proto

proto-check: $(TOOLS)/buf
	$(TOOLS)/buf lint
	rm -rf bin/.proto && $(MAKE) -s proto PROTO_OUT=bin/.proto
	@cd bin/.proto && for f in $$(find . -type f); do \
		cmp $$f $(CURDIR)/$$f || { echo "generated code is stale; run make proto"; exit 1; }; done
	@if tag=$$(git describe --tags --abbrev=0 2>/dev/null); then $(TOOLS)/buf breaking --against ".git#tag=$$tag"; fi

ptx: ## Recompile the CUDA kernels to PTX (needs clang-19, but no CUDA toolkit)
	gpu/cuda/kernels/build.sh

ptx-check: $(PTXAS)/ready ## Assemble the PTX for sm_80 and sm_90, and fail on register spills (also recompiles it if clang-19 is installed)
	PATH="$$(dirname "$$(find $(CURDIR)/$(PTXAS) -name ptxas -type f)"):$$PATH" \
		$(GO_TEST) -count=1 -run PTX -v ./gpu/cuda/kernels

# --- Tools and environments, installed on first use

$(CUDA_STUB): $(wildcard gpu/cuda/testdata/stub/* gpu/cuda/kernels/*.cu gpu/cuda/kernels/*.h)
	@mkdir -p bin
	gpu/cuda/testdata/stub/build.sh $@ gpu/cuda/kernels

PYTHON_PINS := client/python/requirements-dev.txt

# The second installation may download nothing, so it fails if the pins do not cover pyproject.toml.
$(PYENV)/ready: client/python/pyproject.toml $(PYTHON_PINS)
	$(PYTHON) -m venv $(PYENV)
	$(PYENV)/$(PIP_INSTALL) --no-deps -r $(PYTHON_PINS)
	$(PYENV)/$(PIP_INSTALL) --no-index --no-build-isolation -e 'client/python[dev]'
	touch $@

# hatchling and editables build the editable package.
.PHONY: python-pins
python-pins: $(TOOLS)/uv/ready ## Pin the newest Python packages for the tests and linters
	printf 'hatchling\neditables\n' | $(TOOLS)/uv/bin/uv pip compile -q --upgrade --universal --python-version 3.10 \
		--no-annotate --custom-compile-command 'make $@' -o $(PYTHON_PINS) --extra dev client/python/pyproject.toml -

$(TOOLS)/buf: .ci/tools/go.mod
	GOBIN=$(CURDIR)/$(TOOLS) $(GO) install -modfile=.ci/tools/go.mod tool
	touch $@

# Uses the system's nginx, or else unpacks the distribution's package, which needs no privileges.
PRIVATE_APT := apt-get -qq -o Dir::State::Lists="$$PWD/lists" -o Dir::Cache="$$PWD"

$(NGINX):
	mkdir -p $@-deb/lists/partial
	if found=$$(PATH="$$PATH:/usr/sbin" command -v nginx); then ln -sf "$$found" $@; else \
		cd $@-deb && $(PRIVATE_APT) update && $(PRIVATE_APT) download nginx && dpkg -x nginx_*.deb . && \
		usr/sbin/nginx -v && mv usr/sbin/nginx .. || { echo "install nginx and try again"; exit 1; }; fi
	rm -rf $@-deb

# The protoc version is pinned because generated Python code needs a protobuf runtime of the same
# or the next major version.
$(PYPROTO)/ready: PACKAGES := grpcio-tools==1.76.0
# NVIDIA's assembler and headers have their own licence. They are used for checks and never shipped.
$(CUDA_H)/ready: PACKAGES := --no-deps nvidia-cuda-runtime==13.0.96
$(PTXAS)/ready: PACKAGES := --no-deps nvidia-cuda-nvcc==13.5.37
$(MKDOCS)/ready: PACKAGES := -r docs/requirements.txt
$(TOOLS)/pip-audit/ready: PACKAGES := pip-audit
$(TOOLS)/uv/ready: PACKAGES := uv
$(PLOTS)/ready: PACKAGES := matplotlib==3.11.2

$(K8S)/ready: deploy/testdata/conda-packages.txt
	@command -v micromamba >/dev/null || { echo "install micromamba and try again"; exit 1; }
	micromamba create -y -q -p $(CURDIR)/$(K8S) -c conda-forge --file $<
	touch $@

$(SEAWEED)/ready:
	@command -v micromamba >/dev/null || { echo "install micromamba and try again"; exit 1; }
	micromamba create -y -q -p $(CURDIR)/$(SEAWEED) -c conda-forge seaweedfs=4.18
	touch $@

K8S_DEBS := buildah mmdebstrap iproute2 openssl debian-archive-keyring

$(K8S_ROOTS)/ready: deploy/testdata/fetch-roots.sh client/python/pyproject.toml
	.ci/need-packages $(K8S_DEBS)
	PYTHON=$(PYTHON) $< $(@D) client/python
	touch $@

GUEST_DEBS := qemu-system-x86 qemu-system-arm cpio kmod xz-utils e2fsprogs xfsprogs debian-archive-keyring

$(GUESTS)/%/ready: internal/platforms/testdata/fetch-guest.sh
	.ci/need-packages $(GUEST_DEBS)
	$< $(@D) $(guest-$*)
	touch $@

$(TOOLS)/%/ready:
	$(PYTHON) -m venv $(@D)
	$(@D)/$(PIP_INSTALL) $(PACKAGES)
	touch $@

engines: $(ENGINES)/ready $(ENGINES)/llmd ## Install the engines and routers for test-engines

UV_INSTALL := $(ENGINES)/bin/uv pip install -q --python $(ENGINES)/bin/python

$(ENGINES)/ready: $(wildcard client/python/engines*.txt) client/python/pyproject.toml
	$(PYTHON) -m venv $(ENGINES)
	$(ENGINES)/$(PIP_INSTALL) uv
	$(UV_INSTALL) --override client/python/engines-override.txt -r client/python/engines.txt -e 'client/python[dev]'
	for group in sglang lmcache transformers dynamo; do \
		rm -rf $(ENGINES)/$$group; \
		$(UV_INSTALL) --no-deps --target $(ENGINES)/$$group -r client/python/engines-$$group.txt || exit 1; done
	touch $@

# Mooncake's wheel links against these libraries even when it uses TCP.
MOONCAKE_DEBS := libibverbs1 libnuma1 libcurl4
PEER_DEBS     := redis-server iproute2 $(MOONCAKE_DEBS)

# Mooncake for the engines' environment, which already has its dependencies.
$(MOONCAKE)/ready: bench/scripts/requirements-peers.txt | $(ENGINES)/ready
	.ci/need-packages $(MOONCAKE_DEBS) || \
		echo "if Mooncake does not start, install $(MOONCAKE_DEBS)"
	rm -rf $(MOONCAKE)
	$(UV_INSTALL) --no-deps --target $(MOONCAKE) $$(grep ^mooncake $<)
	touch $@

$(PEERS)/ready: bench/scripts/requirements-peers.txt client/python/pyproject.toml
	.ci/need-packages $(PEER_DEBS) || command -v redis-server >/dev/null
	$(PYTHON) -m venv $(PEERS)
	$(PEERS)/$(PIP_INSTALL) uv
	$(PEERS)/bin/uv pip install -q --python $(PEERS)/bin/python -r $< -e client/python
	touch $@

# Installs the requirement $2 in the environment $1.
define install-vllm
	$(PYTHON) -m venv $1
	$1/$(PIP_INSTALL) uv
	$1/bin/uv pip install -q --python $1/bin/python $2 -e 'client/python[dev]'
endef

# The newest supported vLLM release. The budgets depend on it.
PINNED_VLLM := 0.36.0

$(PINNED)/ready: client/python/pyproject.toml
	$(call install-vllm,$(PINNED),vllm==$(PINNED_VLLM))
	touch $@

# The KV event indexer of llm-d's router. It needs a newer Go, which the go command downloads.
$(ENGINES)/llmd: $(ENGINES)/ready $(wildcard client/python/tests/testdata/llmd/*)
	cd client/python/tests/testdata/llmd && GOTOOLCHAIN=go1.27.5 $(GO) build -o $(CURDIR)/$@ .
