##@ Demos and tests with real engines

.PHONY: demo-engine demo-migration demo-failover test-llmd-picker test-vllm-releases test-budgets test-shapes test-capacity

demo-engine: build $(ENGINES)/ready ## Measure TTFT with a small model in transformers and vLLM
	$(ENGINE_PYTHON) examples/transformers_demo.py --kvtier bin/kvtier
	$(ENGINE_PYTHON) examples/vllm_demo.py --kvtier bin/kvtier

demo-migration: build $(ENGINES)/ready $(NGINX) ## Drain a node mid-conversation, with two vLLM servers and nginx
	$(ENGINE_PYTHON) examples/migration_demo.py --kvtier bin/kvtier

demo-failover: build $(ENGINES)/ready $(NGINX) ## Kill a vLLM server and its node mid-reply, and continue on another
	$(ENGINE_PYTHON) examples/failover_demo.py --kvtier bin/kvtier

# Each engine group runs in its own process, because vLLM allows one connector per process and some
# groups have private packages in $(ENGINES)/GROUP.
tests-scheduling   := engine_vllm_scheduling.py engine_vllm_copy.py engine_vllm_parallel.py engine_vllm_identity.py \
	engine_vllm_weights.py engine_vllm_inputs.py engine_vllm_usage.py engine_vllm_spot_check.py \
	engine_vllm_sharing.py engine_vllm_nans.py engine_vllm_hybrid.py engine_vllm_types.py engine_vllm_clients.py \
	engine_vllm_hooks.py engine_vllm_sizing.py
tests-spot-check   := engine_vllm_spot_check_model.py
tests-inplace      := engine_vllm_inplace.py
tests-models       := engine_vllm_models.py
tests-vllm         := engine_vllm.py engine_vllm_config.py engine_vllm_serve.py engine_vllm_serve_weights.py \
	engine_vllm_serve_caching.py
tests-transformers := engine_transformers.py engine_transformers_kinds.py engine_pool.py engine_tensors.py
tests-tier         := engine_vllm_tier.py engine_vllm_tier_config.py engine_vllm_tier_serve.py
tests-lmcache      := engine_lmcache.py engine_lmcache_serve.py
tests-sglang       := engine_sglang.py engine_sglang_pools.py engine_sglang_linker.py engine_sglang_serve.py \
	engine_sglang_check.py engine_sglang_hicache_checks.py
tests-check        := engine_vllm_check.py
tests-run          := engine_run.py
tests-stock        := engine_stock.py
tests-examples     := engine_examples.py
tests-sessions     := engine_vllm_sessions.py
tests-events       := engine_vllm_events.py
tests-llmd         := engine_llmd.py

# Returns the paths of the test files $1. A name that matches no file is kept, so that pytest rejects it.
engine-tests = $(foreach name,$1,$(or $(wildcard client/python/tests/engines/*/$(name)),$(name)))

# Cached bytecode halves an engine's startup time.
ENGINE_PYTHON := PYTHONDONTWRITEBYTECODE= $(ENGINES)/bin/python

test-engine-%: build $(CUDA_STUB) $(ENGINES)/ready ## Test one engine group, such as test-engine-vllm
	$(WITH_STUB) $(WITH_DAEMON) PYTHONPATH=$(ENGINES)/$* $(ENGINE_PYTHON) -m pytest -rs --durations=3 \
		$(PYTESTFLAGS) $(call engine-tests,$(tests-$*))

# These run SGLang's CUDA platform, which cannot share a process with the CPU platform of test-engine-sglang.
test-engine-sglang-saves: build $(ENGINES)/ready ## Test the linker's repeated saves and its setting exclusive, with real ranks
	$(WITH_DAEMON) PYTHONPATH=$(ENGINES)/sglang $(ENGINE_PYTHON) -m pytest -rs --durations=3 $(PYTESTFLAGS) \
		client/python/tests/engines/sglang/engine_sglang_saves.py

test-engine-sglang-traffic: build $(ENGINES)/ready ## Test when the linker loads queued hits, and its batches and random traffic from SEEDS
	KVTIER_SEEDS=$(SEEDS) $(WITH_DAEMON) PYTHONPATH=$(ENGINES)/sglang $(ENGINE_PYTHON) -m pytest -rs --durations=3 \
		$(PYTESTFLAGS) $(call engine-tests,engine_sglang_admission.py engine_sglang_differential.py engine_sglang_random.py)

test-engine-sglang-identity: build $(ENGINES)/ready ## Test which SGLang engines share pages, and which get no cache
	$(WITH_DAEMON) PYTHONPATH=$(ENGINES)/sglang $(ENGINE_PYTHON) -m pytest -rs --durations=3 $(PYTESTFLAGS) \
		client/python/tests/engines/sglang/engine_sglang_identity.py

test-engine-sglang-proxy: build $(ENGINES)/ready $(NGINX) ## Test migrations between two SGLang servers behind nginx
	$(WITH_DAEMON) PYTHONPATH=$(ENGINES)/sglang $(ENGINE_PYTHON) -m pytest -rs --durations=3 $(PYTESTFLAGS) \
		client/python/tests/engines/sglang/engine_sglang_proxy.py

.PHONY: test-rehearsals
test-rehearsals: build $(ENGINES)/ready ## Run the examples, guides and GPU checks that test-engine-examples leaves out
	$(WITH_DAEMON) $(ENGINE_PYTHON) -m pytest -m rehearsal $(PYTESTFLAGS) $(call engine-tests,$(tests-examples))

test-engine-run: wheel
test-engine-events: $(ENGINES)/llmd
test-engine-llmd: test-llmd-picker

# Without optimization, llm-d's dependencies compile in a few minutes. They need a newer Go, which the
# go command downloads.
LLMD_GO    := GOTOOLCHAIN=go1.27.5 $(GO) -C deploy/llmd
LLMD_FLAGS := -gcflags='all=-N -l -dwarf=false'

test-llmd-picker: ## Test the plug-in for llm-d, and build the picker that test-engine-llmd runs
	$(LLMD_GO) test -vet=off $(LLMD_FLAGS) .
	$(LLMD_GO) build $(LLMD_FLAGS) -o "$(CURDIR)/bin/llmd/" . ./testdata/pick

# vLLM's official wheel has no CPU kernels. These variables make it use host tensors and run Triton
# kernels in the interpreter.
WHEEL_ENV := VLLM_TARGET_DEVICE=cpu CUDA_VISIBLE_DEVICES= TRITON_INTERPRET=1 $(WITH_STUB) $(WITH_DAEMON) \
	PYTHONDONTWRITEBYTECODE=

# These test the official wheel in the environment $1, with the further tests $2, and print its version.
wheel-pytest = $(WHEEL_ENV) $1/bin/python -m pytest -rs --durations=3 $(PYTESTFLAGS)
test-wheel-in = $(wheel-pytest) $(call engine-tests,$(tests-scheduling) engine_vllm_tier.py $2) && \
	$(wheel-pytest) client/python/tests/engines/vllm/engine_vllm_triton.py
vllm-version-in = $1/bin/python -c 'import importlib.metadata as m; print(m.version("vllm"))'

test-engine-pinned: build $(CUDA_STUB) $(PINNED)/ready ## Test the vLLM adapters with the newest supported release
	$(call test-wheel-in,$(PINNED))
	$(call wheel-pytest,$(PINNED)) client/python/tests/engines/vllm/engine_vllm_hybrid_model.py
	$(call wheel-pytest,$(PINNED)) client/python/tests/engines/vllm/engine_vllm_rust.py

test-engine-latest: build $(CUDA_STUB) ## Test the vLLM adapters with the newest release, if it is not the pinned one
	$(call install-vllm,$(LATEST),--upgrade-package vllm vllm)
	if [ "$$($(call vllm-version-in,$(LATEST)))" = $(PINNED_VLLM) ]; then echo "$(PINNED_VLLM) is the newest"; \
		else $(call test-wheel-in,$(LATEST),engine_vllm_stalls.py); fi

test-vllm-releases: build $(PINNED)/ready ## Check each supported vLLM release's page formats and scheduler
	$(call wheel-pytest,$(PINNED)) client/python/tests/engines/vllm/engine_vllm_releases.py

# One seed, or a range. Each takes about two seconds. "make simulate" shares this default, and needs 30 seeds to check
# that every operation has succeeded.
SEEDS ?= 0-29

test-engine-traffic: build $(PINNED)/ready ## Test vLLM's admission, stalls, shared loads, windows, status and batching, and random and differential traffic from SEEDS
	KVTIER_SEEDS=$(SEEDS) $(call wheel-pytest,$(PINNED)) -rfx \
		$(addprefix client/python/tests/engines/vllm/engine_vllm_,admission.py stalls.py shared_loads.py windows.py status.py batching.py \
			unserved.py differential.py random.py)

test-capacity: build $(PINNED)/ready ## Compare trace record and capacity with the prefill of vLLM's schedulers on three nodes
	$(call wheel-pytest,$(PINNED)) client/python/tests/engines/vllm/engine_vllm_capacity.py

# These run the CUDA build of PyTorch on a recording CUDA runtime, which must be loaded first.
test-budgets: build $(PINNED)/ready $(ENGINES)/ready ## Check what the vLLM connector and the SGLang linker cost, and their waits for the device
	$(WITH_DAEMON) PYTHONDONTWRITEBYTECODE= $(PINNED)/bin/python -m pytest $(PYTESTFLAGS) \
		client/python/tests/engines/vllm/engine_vllm_copy_budgets.py
	$(WHEEL_ENV) CUDA_VISIBLE_DEVICES=0,1,2,3,4,5,6,7 $(PINNED)/bin/python -m pytest $(PYTESTFLAGS) \
		$(addprefix client/python/tests/engines/vllm/engine_vllm_,traffic_budgets.py budgets.py waits.py)
	$(WITH_DAEMON) PYTHONPATH=$(ENGINES)/sglang $(ENGINE_PYTHON) -m pytest $(PYTESTFLAGS) \
		client/python/tests/engines/sglang/engine_sglang_budgets.py

test-shapes: build $(PINNED)/ready $(ENGINES)/ready ## Test public models and SGLang's recipes at their real size, and the hits of recurrent hybrids
	$(WITH_DAEMON) PYTHONDONTWRITEBYTECODE= $(PINNED)/bin/python -m pytest $(PYTESTFLAGS) \
		client/python/tests/engines/vllm/engine_vllm_shapes.py
	$(call wheel-pytest,$(PINNED)) client/python/tests/engines/vllm/engine_vllm_hybrid_prefill.py
	$(WITH_DAEMON) PYTHONPATH=$(ENGINES)/sglang $(ENGINE_PYTHON) -m pytest $(PYTESTFLAGS) \
		client/python/tests/engines/sglang/engine_sglang_recipes.py
