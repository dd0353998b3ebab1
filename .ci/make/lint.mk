##@ Linters and generated files

.PHONY: lint-go lint-python lint-cuda lint-workflows vulncheck docs-reference formats proto proto-python \
	proto-check ptx ptx-check

# Packages with architecture-specific or low-level code.
PER_ARCH := ./gpu ./gpu/cuda ./gpu/gputest ./gpu/host/... ./paging/... ./tier/hbm ./tier/ram

lint-go:
	$(LINTER) run ./...
	$(GO) build -tags nocuda ./...
	GOARCH=arm64 $(GO) vet $(PER_ARCH)

RUFF := cd client/python && "$(CURDIR)/$(PYENV)/bin/ruff" --config pyproject.toml

lint-python: $(PYENV)/ready
	$(RUFF) check . ../../examples ../../bench/scripts ../../bench/gpucheck ../../.ci/test-all
	$(RUFF) format --check . ../../examples ../../bench/scripts ../../bench/gpucheck ../../.ci/test-all
	cd client/python && "$(CURDIR)/$(PYENV)/bin/mypy"

lint-cuda: $(CUDA_H)/ready
	$(PYTHON) gpu/cuda/abi_check.py "$$(dirname "$$(find $(CUDA_H)/ -name cuda.h)")"

lint-workflows: $(K8S)/ready ## Check the GitHub workflows and the release's scripts (needs micromamba)
	$(K8S)/bin/actionlint -shellcheck $(K8S)/bin/shellcheck
	$(K8S)/bin/shellcheck deploy/packaging/*.sh deploy/image/python.sh

vulncheck: $(TOOLS)/pip-audit/ready ## Look up known vulnerabilities of the binaries' and the Python client's dependencies
	$(WITH_RELEASE_TOOLS) $(GO) run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./cmd/...
	$(TOOLS)/pip-audit/bin/pip-audit --strict client/python

docs-reference: ## Regenerate the CLI, configuration and metrics reference
	$(GO) test ./cmd/kvtier -run TestReferenceDocs -update

# Until the first release that promises compatibility, a format may change freely.
formats: ## Record all frozen formats again; refused once a supported release exists
	@$(IS_RELEASE_SUPPORTED); if $$is_supported; then \
		echo 'released formats cannot change; see "Changing a format" in CONTRIBUTING.md'; exit 1; fi
	packages=$$(git ls-files '*/testdata/formats.golden' | sed 's|\(.*\)/testdata/.*|./\1|') && \
		rm -rf $$(git ls-files '*/testdata/formats.golden') \
			server/cluster/directory/state/testdata/v6 tier/nvme/testdata/format6.zip && \
		KVTIER_FREEZE=1 $(MAKE) -s test-go PKGS="$$(echo $$packages)" \
			TESTFLAGS='-count=1 -run "^Test(Frozen|PlanFile|IdentityRoundTrip)"'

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
	rm -rf bin/.proto
	$(MAKE) -s proto PROTO_OUT=bin/.proto
	@cd bin/.proto && for f in $$(find . -type f); do \
		cmp $$f "$(CURDIR)/$$f" || { echo "generated code is stale; run make proto"; exit 1; }; done
	@if tag=$$(git describe --tags --abbrev=0 2>/dev/null); then $(TOOLS)/buf breaking --against ".git#tag=$$tag"; fi

ptx: ## Recompile the CUDA kernels to PTX (needs clang-19, but no CUDA toolkit)
	gpu/cuda/kernels/build.sh

ptx-check: $(PTXAS)/ready ## Assemble the PTX for sm_80 and sm_90, and fail on register spills (also recompiles it if clang-19 is installed)
	PATH="$$(dirname "$$(find "$(CURDIR)/$(PTXAS)" -name ptxas -type f)"):$$PATH" \
		$(GO_TEST) -count=1 -run PTX -v ./gpu/cuda/kernels
