# Everything a developer or CI runs. Needs Go 1.26, Python 3.10 or later and, for the tests, gcc and g++.

GO      ?= go
PYTHON  ?= python3
VERSION ?= $(shell git describe --always --dirty 2>/dev/null || echo unknown)
LDFLAGS := -s -w -X main.version=$(VERSION)
TOOL    := $(GO) tool -modfile=.ci/tools/go.mod
PYENV   := bin/python
ENGINES := bin/engines
PYPROTO := bin/tools/protoc-python
LINTER  := $(GO) tool -modfile=.ci/lint/go.mod golangci-lint
SEED    ?= 0
ROUNDS  ?= 200

.PHONY: build static gpu-check ptx ptx-check attn attn-check demo demo-engine test-engines test unit race failpoint python torture lint proto proto-python proto-check bench clean engines

build: ## bin/kvtier, one binary: finds a CUDA driver at run time, so it needs glibc's loader (docs/adr/0013)
	CGO_ENABLED=0 $(GO) build -trimpath -ldflags '$(LDFLAGS)' -o bin/kvtier ./cmd/kvtier

static: ## bin/kvtier-static, without CUDA and without a loader
	CGO_ENABLED=0 $(GO) build -tags nocuda -trimpath -ldflags '$(LDFLAGS)' -o bin/kvtier-static ./cmd/kvtier

GPU_CHECK := bin/gpu-check

gpu-check: ## bin/gpu-check: a folder to copy to a machine with a GPU; there run.sh needs the driver only, under 5 minutes, and prints one JSON
	@rm -rf $(GPU_CHECK) && mkdir -p $(GPU_CHECK)/kernels
	CGO_ENABLED=0 $(GO) build -trimpath -ldflags '$(LDFLAGS)' -o $(GPU_CHECK)/check ./bench/gpucheck
	CGO_ENABLED=0 $(GO) test -trimpath -ldflags '-s -w' -c -o $(GPU_CHECK)/conformance.test ./gpu/cuda
	gpu/cuda/testdata/stub/build.sh $(GPU_CHECK)/libcuda-stub.so gpu/cuda/kernels
	cp bench/gpucheck/consumer.py bench/gpucheck/run.sh client/python/src/kvtier/_memory/cuda.py $(GPU_CHECK)/
	cp gpu/cuda/kernels/*.cu gpu/cuda/kernels/*.h gpu/cuda/kernels/*.ptx.gz $(GPU_CHECK)/kernels/
	@du -sk $(GPU_CHECK) | awk '$$1 > 65536 { print "the folder has more than 64 MiB"; exit 1 } { print $$1 " KiB in $(GPU_CHECK)" }'

ptx: ## the CUDA kernels as PTX, from their sources: needs clang-19 (Debian has it), no CUDA
	gpu/cuda/kernels/build.sh

PTXAS := bin/ptxas

# $(PTXAS)/ready: NVIDIA's assembler from its wheel, 47 MB, under its own licence: used, never shipped.
$(PTXAS)/ready:
	$(PYTHON) -m venv $(PTXAS)
	$(PTXAS)/bin/pip install -q --disable-pip-version-check --no-deps nvidia-cuda-nvcc==13.5.37
	touch $@

ptx-check: $(PTXAS)/ready ## assembles all kernels for sm_80 and sm_90 without a GPU; a kernel that spills is an error
	PATH="$$(dirname "$$(find $(CURDIR)/$(PTXAS) -name ptxas -type f)"):$$PATH" $(GO) test -count=1 -run PTX -v ./gpu/cuda/kernels

demo: build ## the main job on this machine, nothing else needed
	bin/kvtier demo

test: race unit failpoint python ## every test that needs no engine

# Clusters in fake time. Go 1.26 keeps one state of the race detector for the timers of a bubble, which two threads that
# look at timers at once destroy: now and then the process ends with SIGSEGV. So these run on one.
FAKE_TIME := cluster|directory|member|plans|sessions|transport

race: ## all packages under the race detector, which also turns on internal checks
	$(GO) test -race -timeout 20m $$($(GO) list ./... | grep -Ev '/server/($(FAKE_TIME))$$')
	$(GO) test -race -timeout 20m -cpu 1 $$($(GO) list ./... | grep -E '/server/($(FAKE_TIME))$$')

unit: ## all packages without the race detector: allocation guards count exactly here, and histories and random runs have their full length
	$(GO) test -timeout 10m ./...

failpoint: ## breaking what a zero guards must make it non-zero
	$(GO) test -timeout 10m -tags failpoint -run 'Failpoint' ./...

# $(PYENV)/ready: the package with what its tests need, in an environment of its own.
$(PYENV)/ready: client/python/pyproject.toml
	$(PYTHON) -m venv $(PYENV)
	$(PYENV)/bin/pip install -q --disable-pip-version-check -e 'client/python[dev]'
	touch $@

python: build $(PYENV)/ready ## the Python package: lint, types, tests against the built daemon, and its wheel in a clean environment
	cd client/python && for at in . "--config pyproject.toml ../../examples"; do \
		$(CURDIR)/$(PYENV)/bin/ruff check $$at && $(CURDIR)/$(PYENV)/bin/ruff format --check $$at || exit 1; done
	cd client/python && $(CURDIR)/$(PYENV)/bin/mypy
	$(PYENV)/bin/python -m pytest client/python
	rm -rf bin/wheel
	$(PYTHON) -m venv bin/wheel
	bin/wheel/bin/pip install -q --disable-pip-version-check ./client/python
	bin/wheel/bin/python -m kvtier.check --socket /nonexistent.sock | grep 'start `kvtier serve`' >/dev/null
	bin/wheel/bin/python client/python/tests/wheel.py bin/kvtier

# $(ENGINES)/ready: the engines that run on a CPU, several GB because torch from PyPI brings its GPU libraries, and routers.
$(ENGINES)/ready: client/python/engines-dynamo.txt client/python/engines.txt client/python/engines-override.txt client/python/engines-sglang.txt client/python/engines-lmcache.txt client/python/pyproject.toml
	$(PYTHON) -m venv $(ENGINES)
	$(ENGINES)/bin/pip install -q --disable-pip-version-check uv
	$(ENGINES)/bin/uv pip install -q --python $(ENGINES)/bin/python --override client/python/engines-override.txt \
		-r client/python/engines.txt -e 'client/python[dev]'
	$(ENGINES)/bin/uv pip install -q --python $(ENGINES)/bin/python --no-deps --target $(ENGINES)/sglang -r client/python/engines-sglang.txt
	$(ENGINES)/bin/uv pip install -q --python $(ENGINES)/bin/python --no-deps --target $(ENGINES)/lmcache -r client/python/engines-lmcache.txt
	$(ENGINES)/bin/uv pip install -q --python $(ENGINES)/bin/python --no-deps --target $(ENGINES)/dynamo -r client/python/engines-dynamo.txt
	touch $@

# $(ENGINES)/llmd: llm-d's router, as far as KV events go. Its modules want a newer Go than this one, which the go command fetches.
$(ENGINES)/llmd: $(ENGINES)/ready $(wildcard client/python/tests/testdata/llmd/*)
	cd client/python/tests/testdata/llmd && GOTOOLCHAIN=go1.27.2 CGO_ENABLED=0 $(GO) build -o $(CURDIR)/$@ .

engines: $(ENGINES)/ready $(ENGINES)/llmd ## installs them

# Each group in a process of its own: vLLM has one connector for the workers of a process, and $(ENGINES)/GROUP, where
# there is one, holds packages that only that group may see.
ENGINE_GROUPS := vllm transformers tier lmcache sglang examples sessions events
tests-vllm         := engine_vllm.py engine_vllm_config.py engine_vllm_serve.py
tests-transformers := engine_transformers.py engine_transformers_kinds.py engine_pool.py engine_tensors.py
tests-tier         := engine_vllm_saver.py engine_vllm_tier.py engine_vllm_tier_config.py
tests-lmcache      := engine_lmcache.py
tests-sglang       := engine_sglang.py engine_sglang_pools.py
tests-examples     := engine_examples.py
tests-sessions     := engine_vllm_sessions.py
tests-events       := engine_vllm_events.py

# An engine starts in half the time once its modules are compiled, which some environments forbid.
test-engine-%: build $(ENGINES)/ready
	PYTHONDONTWRITEBYTECODE= PYTHONPATH=$(ENGINES)/$* $(ENGINES)/bin/python -m pytest -rs --durations=3 $(addprefix client/python/tests/,$(tests-$*))

test-engine-events: $(ENGINES)/llmd

test-engines: $(addprefix test-engine-,$(ENGINE_GROUPS)) ## the Python package with real engines

demo-engine: build $(ENGINES)/ready ## time to first token of a small real model, in transformers and vLLM: recompute, cold, warm from RAM, NVMe and another node
	PYTHONDONTWRITEBYTECODE= $(ENGINES)/bin/python examples/transformers_demo.py --kvtier bin/kvtier
	PYTHONDONTWRITEBYTECODE= $(ENGINES)/bin/python examples/vllm_demo.py --kvtier bin/kvtier

torture: ## hours: hundreds of rounds of the crash and random tests; prints its seeds
	KVTIER_TORTURE=$(ROUNDS) KVTIER_SEED=$(SEED) $(GO) test -race -timeout 12h -count=1 $$($(GO) list ./... | grep -Ev '/server/($(FAKE_TIME))$$')
	KVTIER_TORTURE=$(ROUNDS) KVTIER_SEED=$(SEED) $(GO) test -race -timeout 12h -count=1 -cpu 1 $$($(GO) list ./... | grep -E '/server/($(FAKE_TIME))$$')

ATTN := gpu/host/attn

attn: ## the attention kernels of amd64, from their generator
	$(GO) generate ./$(ATTN)

attn-check: ## compares them with what the generator writes
	@set -e; tmp=$$(mktemp -d); trap 'rm -rf "$$tmp"' EXIT; \
	$(GO) run -C $(ATTN)/gen gen.go avx512.go avx2.go -out "$$tmp/block_amd64.s" -stubs "$$tmp/block_amd64.go" -pkg attn; \
	for f in block_amd64.s block_amd64.go; do grep -v '^// Code generated' "$$tmp/$$f" > "$$tmp/new"; \
		grep -v '^// Code generated' $(ATTN)/$$f | cmp - "$$tmp/new" || { echo "run make attn"; exit 1; }; done

# Packages with code of their own for an architecture or close to the system.
PER_ARCH := ./gpu ./gpu/cuda ./gpu/gputest ./gpu/host/... ./paging/... ./tier/hbm ./tier/ram

lint: proto-check attn-check ## formatting, vet (also without CUDA, and for arm64), the linters of .golangci.yml, the wire format, generated code
	@test -z "$$(gofmt -l $$(git ls-files '*.go'))" || { echo "gofmt these files:"; gofmt -l $$(git ls-files '*.go'); exit 1; }
	$(GO) vet ./...
	$(GO) vet -tags nocuda ./gpu/... ./tier/hbm ./client ./cmd/kvtier
	GOARCH=arm64 CGO_ENABLED=0 $(GO) vet $(PER_ARCH)
	$(LINTER) run ./...

$(PYPROTO)/ready:
	$(PYTHON) -m venv $(PYPROTO)
	$(PYPROTO)/bin/pip install -q --disable-pip-version-check grpcio-tools==1.76.0
	touch $@

# The generated code works with the protobuf runtime that made it and with all of the next major version.
proto-python: $(PYPROTO)/ready ## regenerate the Python code of proto/
	$(PYPROTO)/bin/python -m grpc_tools.protoc -I proto --python_out=client/python/src --pyi_out=client/python/src kvtier/v1/types.proto kvtier/v1/directory.proto kvtier/v1/pages.proto kvtier/v1/sessions.proto
	$(PYPROTO)/bin/python -m grpc_tools.protoc -I proto --grpc_python_out=client/python/src kvtier/v1/pages.proto kvtier/v1/sessions.proto

proto: proto-python ## regenerate the code of proto/
	@mkdir -p bin/tools
	GOBIN=$(CURDIR)/bin/tools $(GO) install -modfile=.ci/tools/go.mod tool
	PATH="$(CURDIR)/bin/tools:$$PATH" bin/tools/buf generate --template proto/buf.gen.yaml

proto-check: ## lint the wire format, compare it with the last release, and the generated code with its source
	@mkdir -p bin/tools
	GOBIN=$(CURDIR)/bin/tools $(GO) install -modfile=.ci/tools/go.mod tool
	bin/tools/buf lint
	@set -e; tmp=$$(mktemp -d); trap 'rm -rf "$$tmp"' EXIT; \
	sed "s|out: proto|out: $$tmp|" proto/buf.gen.yaml > "$$tmp/gen.yaml"; \
	PATH="$(CURDIR)/bin/tools:$$PATH" bin/tools/buf generate --template "$$tmp/gen.yaml"; \
	for f in "$$tmp"/kvtier/v1/*.go; do cmp "$$f" "proto/kvtier/v1/$$(basename $$f)" || { echo "run make proto"; exit 1; }; done
	@$(MAKE) -s $(PYPROTO)/ready
	@set -e; tmp=$$(mktemp -d); trap 'rm -rf "$$tmp"' EXIT; \
	$(PYPROTO)/bin/python -m grpc_tools.protoc -I proto --python_out="$$tmp" --pyi_out="$$tmp" kvtier/v1/types.proto kvtier/v1/directory.proto kvtier/v1/pages.proto kvtier/v1/sessions.proto; \
	$(PYPROTO)/bin/python -m grpc_tools.protoc -I proto --grpc_python_out="$$tmp" kvtier/v1/pages.proto kvtier/v1/sessions.proto; \
	for f in "$$tmp"/kvtier/v1/*; do cmp "$$f" "client/python/src/kvtier/v1/$$(basename $$f)" || { echo "run make proto"; exit 1; }; done
	@base=$$(git describe --tags --abbrev=0 2>/dev/null) && bin/tools/buf breaking --against ".git#tag=$$base" || test -z "$$base"

bench: build ## figures of one node, each beside its bound; kvtier bench --help lists the others
	bin/kvtier bench local
	bin/kvtier bench commit
	bin/kvtier bench nvme
	bin/kvtier bench index

clean:
	rm -rf bin
