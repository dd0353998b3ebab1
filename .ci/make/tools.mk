##@ Tools and environments, installed on first use

.PHONY: python-pins engines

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

# The stub driver builds only on and for amd64. Elsewhere, build tags leave out the Go tests that need it.
TARGET_ARCH    = $(shell $(GO) env GOARCH)
STUB_IF_AMD64  = $(if $(filter amd64-amd64,$(TARGET_ARCH)-$(shell $(GO) env GOHOSTARCH)),$(CUDA_STUB))

$(CUDA_STUB): $(wildcard gpu/cuda/testdata/stub/* gpu/cuda/kernels/*.cu gpu/cuda/kernels/*.h)
	@mkdir -p bin
	gpu/cuda/testdata/stub/build.sh $@ gpu/cuda/kernels

PYTHON_PINS := client/python/requirements-dev.txt

# Compiling every module would take most of the time, so the tests compile and cache those that they import.
# The second installation may download nothing, so it fails if the pins do not cover pyproject.toml.
$(PYENV)/ready: client/python/pyproject.toml $(PYTHON_PINS)
	$(PYTHON) -m venv $(PYENV)
	$(PYENV)/$(PIP_INSTALL) --no-deps --no-compile -r $(PYTHON_PINS)
	$(PYENV)/$(PIP_INSTALL) --no-index --no-build-isolation -e 'client/python[dev]'
	touch $@

# hatchling and editables build the editable package.
python-pins: $(TOOLS)/uv/ready ## Pin the newest Python packages for the tests, the linters and the init image
	printf 'hatchling\neditables\n' | $(TOOLS)/uv/bin/uv pip compile -q --upgrade --universal --python-version 3.10 \
		--no-annotate --custom-compile-command 'make $@' -o $(PYTHON_PINS) --extra dev client/python/pyproject.toml -
	echo packaging | $(TOOLS)/uv/bin/uv pip compile -q --upgrade --python-version 3.10 --no-emit-package numpy \
		--no-annotate --custom-compile-command 'make $@' -o client/python/requirements-image.txt client/python/pyproject.toml -

$(TOOLS)/buf: .ci/tools/go.mod
	GOBIN="$(CURDIR)/$(TOOLS)" $(GO) install -modfile=.ci/tools/go.mod tool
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
	micromamba create -y -q -p "$(CURDIR)/$(K8S)" -c conda-forge --file $<
	touch $@

$(SEAWEED)/ready:
	@command -v micromamba >/dev/null || { echo "install micromamba and try again"; exit 1; }
	micromamba create -y -q -p "$(CURDIR)/$(SEAWEED)" -c conda-forge seaweedfs=4.18
	touch $@

K8S_DEBS := buildah curl mmdebstrap iproute2 iptables openssl debian-archive-keyring

$(K8S_ROOTS)/ready: deploy/testdata/fetch-roots.sh client/python/pyproject.toml client/python/requirements-image.txt
	.ci/need-packages $(K8S_DEBS)
	PYTHON=$(PYTHON) $< $(@D) client/python
	touch $@

GUEST_DEBS := qemu-system-x86 qemu-system-arm cpio kmod xz-utils e2fsprogs xfsprogs debian-archive-keyring

$(GUESTS)/%/ready: test/platforms/testdata/fetch-guest.sh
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

# Mooncake for both of the engines' environments, which already have its dependencies.
$(MOONCAKE)/ready: bench/scripts/install-mooncake.sh bench/scripts/mooncake_heartbeat.c | $(ENGINES)/ready
	.ci/need-packages $(MOONCAKE_DEBS) || \
		echo "if Mooncake does not start, install $(MOONCAKE_DEBS)"
	$< $(ENGINES) $(MOONCAKE)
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

# A new pin changes no prerequisite, and the suites would pass on the previous release.
ifeq ($(wildcard $(PINNED)/lib/*/site-packages/vllm-$(PINNED_VLLM)*.dist-info),)
.PHONY: $(PINNED)/ready
endif

$(PINNED)/ready: client/python/pyproject.toml
	$(call install-vllm,$(PINNED),vllm==$(PINNED_VLLM))
	touch $@

# The KV event indexer of llm-d's router. It needs a newer Go, which the go command downloads.
$(ENGINES)/llmd: $(ENGINES)/ready $(wildcard client/python/tests/testdata/llmd/*)
	cd client/python/tests/testdata/llmd && GOTOOLCHAIN=go1.27.5 $(GO) build -o "$(CURDIR)/$@" .
