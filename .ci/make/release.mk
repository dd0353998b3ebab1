##@ Packages and releases

.PHONY: static test-static wheel dist dist-packages release-draft shared-by-suites test-all

static: ## Build bin/kvtier-static, a static binary without CUDA or RDMA support
	$(GO) build -tags nocuda -ldflags '$(LDFLAGS)' -o bin/kvtier-static ./cmd/kvtier

test-static: static
	readelf -lW bin/kvtier-static >bin/static-headers
	! grep INTERP bin/static-headers

WHEEL_WORK := bin/wheel-work

wheel: build ## Build a wheel with the Python package and the kvtier command into bin/wheel
	rm -rf bin/wheel $(WHEEL_WORK) && mkdir -p bin/wheel
	$(PYTHON) -m venv $(WHEEL_WORK)
	$(WHEEL_WORK)/bin/pip wheel -q --disable-pip-version-check --no-deps -w $(WHEEL_WORK) ./client/python
	GO=$(GO) deploy/packaging/notices.sh >$(WHEEL_WORK)/notices
	$(PYTHON) deploy/packaging/add_command.py $(WHEEL_WORK)/*.whl $(TARGET_ARCH) bin/kvtier $(WHEEL_WORK)/notices bin/wheel

# One Go release builds all released binaries, so that anyone can reproduce them.
WITH_RELEASE_TOOLS := GOTOOLCHAIN=go1.26.12 PATH="$$PATH:$(CURDIR)/$(K8S)/bin"

dist: dist-packages $(K8S)/ready ## Build the archives, packages, wheels, chart, image, GPU check and SBOMs of a release into dist/
	$(WITH_RELEASE_TOOLS) PYTHON=$(PYTHON) deploy/packaging/dist.sh

dist-packages:
	.ci/need-packages buildah ibverbs-providers

release-draft: ## Upload dist/ as a draft of the GitHub release for the current tag (needs gh)
	tag=$$(git describe --tags --exact-match) && ls dist/kvtier-$${tag#v}.tgz && \
		awk -v version=$${tag#v} '/^## / { inside = ($$2 == version); next } inside' CHANGELOG.md | \
		gh release create $$tag dist/* --draft --verify-tag --notes-file -

# test-all makes these before it starts its workers, which would otherwise both write them.
shared-by-suites: build $(STUB_IF_AMD64)

test-all: ## Run the suites (or SUITES) whose files have changed since they passed, and print each one's result and time
	@$(PYTHON) .ci/test-all $(SUITES)
