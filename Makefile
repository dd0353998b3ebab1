# Run "make help" for the list of targets.
# Building needs Go 1.26. The tests also need Python 3.10 or later, gcc and g++.

include .ci/make/host.mk

GO      ?= go
PYTHON  ?= python3
VERSION ?= $(shell git describe --always --dirty 2>/dev/null || echo unknown)
LDFLAGS := -s -w -X main.version=$(VERSION)

# Builds, tests and tools all use these settings, so that they share one build cache.
export CGO_ENABLED := 0
export GOFLAGS     := $(sort $(shell $(GO) env GOFLAGS) -trimpath)

# The other targets, by subject. Each file may use the variables of those before it.
include .ci/make/tools.mk
include .ci/make/test.mk
include .ci/make/engines.mk
include .ci/make/deploy.mk
include .ci/make/bench.mk
include .ci/make/lint.mk
include .ci/make/release.mk

##@ Everyday targets

.DEFAULT_GOAL := build
.PHONY: build demo test test-race test-e2e test-engines lint fmt docs bench clean help

# Whatever runs targets side by side builds first and sets BUILT, so that none links a binary that another one runs.
# Only the command line can set it, and not the environment.
BUILT :=

build: ## Build bin/kvtier, which loads the CUDA driver at run time if there is one, and bin/kvtier-bench
	$(if $(BUILT),@:,$(GO) build -ldflags '$(LDFLAGS)' -o bin/ ./cmd/kvtier ./cmd/kvtier-bench)

demo: build ## Show tiers, sharing, migration and failover on three local nodes
	bin/kvtier demo

test: build ## Run the Go and Python unit tests side by side; test-engines covers code that needs PyTorch
	@$(MAKE) --no-print-directory --keep-going --jobs=2 BUILT=1 test-go test-python-buffered

test-race: $(STUB_IF_AMD64) ## Run the Go unit tests with the race detector and invariant checks
	$(GO) list $(PKGS) > bin/race-packages
	grep -Ev '$(FAKE_TIME_PKGS)' bin/race-packages | xargs -r env $(RACE_TEST) $(RACE_FLAGS) $(TESTFLAGS)
	grep -E '$(FAKE_TIME_PKGS)' bin/race-packages | xargs -r env $(RACE_TEST) $(RACE_FLAGS) $(TESTFLAGS) -cpu 1

# test-e2e-go comes last, because it fails on a machine that cannot run all its tests.
test-e2e: test-failpoints test-e2e-python test-wheel test-e2e-go ## Run multi-process and full-length tests

test-engines: $(shell .ci/list-suites engines) ## Test the adapters with real engines (installs two environments, 15 GB in total)

lint: lint-go lint-python lint-cuda proto-check docs ## Run all linters and check generated code and docs

fmt: $(PYENV)/ready ## Format the Go and Python code
	$(LINTER) fmt ./...
	$(RUFF) format . ../../examples ../../bench/scripts ../../bench/gpucheck ../../.ci/test-all

docs: $(MKDOCS)/ready ## Build the documentation site into bin/site
	$(MKDOCS)/bin/mkdocs build --strict

bench: build ## Run the single-node benchmarks ("kvtier-bench --help" lists the others)
	bin/kvtier-bench local $(BENCHFLAGS)
	bin/kvtier-bench commit $(BENCHFLAGS)
	bin/kvtier-bench nvme $(BENCHFLAGS)

clean: ## Remove bin/ and dist/
	rm -rf bin dist

help: ## List the targets by subject
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } \
		/^[a-z%0-9-]+:.*## / { printf "  %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
