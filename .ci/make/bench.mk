##@ Benchmarks

.PHONY: bench-scale bench-record bench-peers bench-vllm bench-cluster bench-cluster-check bench-sglang bench-plots \
	gpu-check test-bench test-bench-record test-bench-scale test-bench-peers test-bench-vllm test-bench-cluster \
	test-bench-sglang test-bench-plots bench-studies bench-load test-bench-load bench-abandoned \
	bench-sessions test-bench-sessions

# Each phase runs in its own process. SCALE=8 runs them at an eighth of the size.
SCALE        ?= 1
SCALE_PHASES ?= Node Directory CatchUp

bench-scale: ## Measure the metadata of a full-size node and of a 64-node directory (needs 16 GiB)
	$(GO) run ./test/overlay -hollow bin/hollow
	$(GO) build -ldflags '-s -w' -overlay bin/hollow/overlay.json -o bin/hollow/ ./cmd/kvtier
	$(GO_TEST) -c -tags scale -overlay bin/hollow/overlay.json -o bin/hollow/ ./bench/scale
	for phase in $(SCALE_PHASES); do KVTIER_HOLLOW_BIN="$(CURDIR)/bin/hollow/kvtier" bin/hollow/scale.test \
		-test.v -test.timeout 1h -test.run "^Test$$phase\$$" -divisor $(SCALE) || exit 1; done

# These targets write JSON to RESULTS. To publish a run, set it to docs/benchmarks and run bench-plots.
RESULTS    ?= bin/results
BENCHFLAGS ?=

bench-record: build ## Compare kvtier-bench with raw baselines several times, and keep the results
	$(PYTHON) bench/scripts/record.py --json $(RESULTS)/kvtier.json $(BENCHFLAGS)

bench-peers: build $(PEERS)/ready ## Compare with Redis, Mooncake Store and LMCache (installs 6 GB)
	$(PEERS)/bin/python bench/scripts/peers.py --json $(RESULTS)/peers.json $(BENCHFLAGS)

bench-vllm: build $(ENGINES)/ready ## Compare kvtier with vLLM's own offloading and LMCache, on CPU vLLM
	PYTHONPATH=bench/scripts:examples:client/python/src:$(ENGINES)/lmcache $(ENGINE_PYTHON) \
		bench/scripts/vllm_chat.py --json $(RESULTS)/vllm.json $(BENCHFLAGS)

# PYTHONHASHSEED gives all engines the same block hashes. Further threads would only spin.
BENCH_PATH   := bench/scripts:examples:client/python/src:client/python/tests/support:$(MOONCAKE)
BENCH_ENV    := PYTHONHASHSEED=0 OMP_NUM_THREADS=1 GOMAXPROCS=1 VLLM_LOGGING_LEVEL=ERROR DO_NOT_TRACK=1
BENCH_ENGINES = $(BENCH_ENV) PYTHONPATH=$(BENCH_PATH):$(ENGINES)/lmcache $(ENGINE_PYTHON)
BENCH_SGLANG  = $(BENCH_ENV) PYTHONPATH=$(BENCH_PATH):$(ENGINES)/sglang $(ENGINE_PYTHON)
BENCH_PINNED  = $(BENCH_ENV) $(WHEEL_ENV) PYTHONPATH=$(BENCH_PATH) $(PINNED)/bin/python

# Each interpreter skips the cases of the other. Only LMCache runs on the older vLLM.
bench-cluster: build $(PINNED)/ready $(ENGINES)/ready $(MOONCAKE)/ready ## Compare vLLM's prefill with kvtier and its alternatives, on one and three servers (about two hours)
	LD_PRELOAD=$(MOONCAKE)/heartbeat.so $(BENCH_PINNED) -m cluster --json $(RESULTS)/cluster.json $(BENCHFLAGS)
	$(BENCH_ENGINES) -m cluster --json $(RESULTS)/cluster.json $(BENCHFLAGS)

bench-cluster-check: build $(PINNED)/ready ## Check the prefill and disk writes of one short run of bench-cluster
	$(BENCH_PINNED) -m cluster --check

bench-load: build $(ENGINES)/ready $(PLOTS)/ready ## Measure the time to first token under load, with simulated GPUs, disks and links (20 minutes)
	$(GO) run ./test/overlay -throttled bin/throttled
	$(GO) build -ldflags '$(LDFLAGS)' -overlay bin/throttled/overlay.json -o bin/throttled/ ./cmd/kvtier
	$(BENCH_ENGINES) -m load --engine vllm --json $(RESULTS)/load.json $(BENCHFLAGS); status=$$?; \
		$(BENCH_SGLANG) -m load --engine sglang --json $(RESULTS)/load.json $(BENCHFLAGS) || status=$$?; \
		PYTHONPATH=bench/scripts $(PLOTS)/bin/python -m load.plots $(RESULTS)/load.json && exit $$status

bench-sglang: build $(ENGINES)/ready $(MOONCAKE)/ready ## Compare SGLang's prefill with kvtier and with HiCache (about an hour)
	$(BENCH_SGLANG) -m hicache --json $(RESULTS)/sglang.json $(BENCHFLAGS)

# CASES selects by WINDOW/SCENARIO/HANDLING, as "go test -run" does. BENCHFLAGS=-tiny runs at a tiny size.
CASES ?=

bench-sessions: ## Compare rebalances and drains with doing nothing and with consistent hashing, in fake time (15 minutes)
	$(GO_TEST) -tags e2e -count=1 -timeout 2h -v -run 'TestBenchmark/$(CASES)' ./bench/sessions \
		-args -results "$$(realpath -m $(RESULTS)/sessions.json)" -build '$(VERSION)' $(BENCHFLAGS)

# The test suites run one small case of each study. Each Go test that calls testutil.StudyCases belongs here.
GO_STUDIES := ClusterHitsLikeOneCache|SimulatorPredictsThreeNodes|WindowedPrefill
GO_STUDIES := $(GO_STUDIES)|HitRateMatchesTheSimulator|PartialBlocksDoNotHarm|PrefillUnderAWriteBudget|CapacityPredictsReplay

bench-studies: build $(PINNED)/ready ## Run every case of the studies of hit rates, and check their bounds (needs the public traces)
	@! .ci/lacking $@ | sed 's/^/$@ needs /' | grep .
	STUDIES=1 $(WITH_DAEMON) $(GO_TEST) -tags e2e -count=1 -timeout 2h -v -run '$(GO_STUDIES)' $(TESTFLAGS) \
		./tier ./server/cluster ./test/e2e
	$(call wheel-pytest,$(PINNED)) -s -m '' $(call engine-tests,engine_vllm_hybrid_prefill.py)
	$(call wheel-pytest,$(PINNED)) -s -m '' $(call engine-tests,engine_vllm_capacity.py)

SESSIONS ?= 10000

bench-abandoned: build ## Plan a rebalance and drain a node among SESSIONS finished conversations of 128k tokens (needs 10 GB of disk)
	KVTIER_ABANDONED=$(SESSIONS) $(WITH_DAEMON) $(GO_TEST) -tags e2e -count=1 -timeout 1h -v -run TestAbandonedSessions ./test/e2e

bench-plots: $(PLOTS)/ready ## Redraw the plots and tables of docs/benchmarks.md from docs/benchmarks/*.json
	$(PLOTS)/bin/python bench/scripts/publish.py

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

# Each published benchmark runs at a tiny size, on generated traces and a model with random weights. The figures
# mean nothing.
TINY     := bin/tiny
RUN_TINY := env -u KVTIER_TRACES $(MAKE) RESULTS=$(TINY)/results

TINY_CHATS := --model $(TINY)/model --chats 4 --concurrency 1 --overflow-turns 1 \
	--document-tokens 128 --message-tokens 8 --reply-tokens 2

# Every system, and every scenario.
TINY_CLUSTER_CASES := round-robin/* sticky/kvtier-ram windowed/*-tuned recurrent/kvtier-ram one-server/* full-disks/* \
	round-robin-disks/* small-ram/* tool-loops/* tool-loops-round-robin/kvtier-ram chat/kvtier-ram chat/simple batch-job/kvtier-ram batch-job/simple

test-bench: $(shell .ci/list-suites bench) ## Run every published benchmark at a tiny size

test-bench-record: build
	$(RUN_TINY) bench BENCHFLAGS=--tiny
	bin/kvtier-bench object-store --tiny
	$(RUN_TINY) bench-record BENCHFLAGS='--runs 1 -- --tiny'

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

test-bench-cluster: $(ENGINES)/ready
	rm -f $(TINY)/results/cluster.json
	$(RUN_TINY) bench-cluster BENCHFLAGS="--runs 1 --requests 20 $(TINY_CLUSTER_CASES:%='%')"

# Every system, and every kind of scenario.
test-bench-load: $(ENGINES)/ready
	rm -f $(TINY)/results/load.json
	$(RUN_TINY) bench-load BENCHFLAGS="'tiny-*'"

test-bench-sessions:
	rm -f $(TINY)/results/sessions.json
	$(RUN_TINY) bench-sessions CASES=2 BENCHFLAGS=-tiny

# Every system, and every scenario.
TINY_SGLANG_CASES := three-nodes/* windowed/kvtier-exclusive recurrent/write_back recurrent/kvtier-exclusive \
	dense/kvtier disk/write_back two-engines/mooncake-buffer

test-bench-sglang: $(ENGINES)/ready
	rm -f $(TINY)/results/sglang.json
	$(RUN_TINY) bench-sglang BENCHFLAGS="--window 1 --rows 40 $(TINY_SGLANG_CASES:%='%')"

# This works on a copy of the page: first with the published results, and then with those of the targets above.
test-bench-plots:
	rm -rf $(TINY)/docs && mkdir -p $(TINY)/docs && cp -r docs/benchmark* $(TINY)/docs
	$(RUN_TINY) bench-plots KVTIER_DOCS=$(TINY)/docs
	for file in $(TINY)/results/*.json; do [ ! -e $$file ] || cp $$file $(TINY)/docs/benchmarks; done
	$(RUN_TINY) bench-plots KVTIER_DOCS=$(TINY)/docs
