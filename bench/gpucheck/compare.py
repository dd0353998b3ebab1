"""Checks and times one variant of vLLM, through its public interface and with the user's flags."""

import functools
import itertools
import math
import random
import statistics
import sys
import time
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import engine_flags
import prometheus_client
import torch
import transformers
import vllm
from vllm.sampling_params import RequestOutputKind

from kvtier._hitcheck import compare as hits
from kvtier.vllm import spot_check

VOCABULARY = 256
ROUNDS = 5
PROMPT_TOKENS = 8192
HBM_PROMPT_TOKENS = 4096  # prefetches get half of the pool
LONG_PROMPT_TOKENS = 128 << 10
IDLE_STEPS = 32  # that are timed before the long load
DECODED_TOKENS = 4096  # at most, by each request whose steps are timed
PROMPTS_AHEAD = 4  # of a load in the queue; they occupy the engine until the remaining prompts have arrived
PROMPTS_BEHIND = 32  # which must outlast even a slow load; most of them are aborted
QUEUED_ATTEMPTS = 3  # because a spot check may shorten the load
WAIT_TIMEOUT = 120  # seconds, for saves to end and for a load to take its path


def cache_shape(model):
    """Return the layers, KV heads and head size of a vllm ModelConfig. Where layers differ, these are the largest."""
    heads = 1 if model.use_mla else model.get_total_num_kv_heads()
    return model.get_total_num_hidden_layers(), heads, model.get_head_size()


def long_prompt_tokens(layers, heads, head_size, args):
    """Return the length of the long prompt, whose 16-bit KV cache must fit half of the RAM tier."""
    token_bytes = 4 * layers * max(heads, args.tensor_parallel_size) * head_size
    if not token_bytes:  # the model has no attention
        return PROMPT_TOKENS // args.scale
    return min(LONG_PROMPT_TOKENS // args.scale, args.ram_bytes // 2 // token_bytes)


def save_model(directory, args):
    """Save a random model with the KV cache of Llama 8B. Its narrow layers make a connector's cost stand out."""
    torch.manual_seed(0)
    heads = max(args.tensor_parallel_size, 8 // args.scale)
    config = transformers.LlamaConfig(
        num_hidden_layers=4 if args.rehearse else 32,
        num_attention_heads=heads,
        num_key_value_heads=heads,
        hidden_size=128 * heads,
        intermediate_size=128 * heads,
        vocab_size=VOCABULARY,
        initializer_range=(128 * heads) ** -0.5,
    )
    longest = long_prompt_tokens(config.num_hidden_layers, heads, config.head_dim, args)
    config.max_position_embeddings = longest + DECODED_TOKENS // args.scale + 512
    model = transformers.LlamaForCausalLM(config).requires_grad_(False)

    # Attention must be sharp enough for the prefix to matter. But layers that change much would amplify
    # rounding errors until correct pages fail their spot checks.
    model.model.embed_tokens.weight.normal_()
    for layer in model.model.layers:
        layer.self_attn.q_proj.weight *= 3
        layer.self_attn.o_proj.weight *= 0.25
        layer.mlp.down_proj.weight *= 0.25
    model.to(torch.bfloat16).save_pretrained(directory)
    return directory


def lacks_tokenizer(model):
    """Return whether a model is a directory without a tokenizer. A multimodal model cannot start without its own."""
    return Path(model).is_dir() and not any(Path(model).glob("tokenizer*"))


def start_engine(variant, model, flags, args):
    """Start vLLM with the settings that the variant needs, and with the user's flags."""
    options = {"skip_tokenizer_init": lacks_tokenizer(model), "enforce_eager": args.rehearse}
    options["max_model_len"] = -1  # as long as fits, because a small GPU has no room for the long prompt
    if args.rehearse:
        options["block_size"] = 32

    # Each variant has its own external cache. Of the user's, only the connector's settings count.
    options |= engine_flags.parse(flags)
    options.pop("kv_offloading_size", None)
    settings = engine_flags.connector_settings(options.pop("kv_transfer_config", None))
    options |= {"disable_log_stats": False, "worker_extension_cls": "contexts.WorkerExtension"}

    if variant == "offloading" and args.rehearse:
        spec = {"spec_name": "HostTiering", "spec_module_path": "host_offloading", "cpu_bytes_to_use": args.ram_bytes}
        options["kv_transfer_config"] = {
            "kv_connector": "OffloadingConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": spec,
        }
    elif variant == "offloading":
        options["kv_offloading_size"] = args.ram
    elif variant != "none":
        if args.rehearse:
            settings["kvtier.load_mode"] = "copy"  # as on a GPU
        options["kv_transfer_config"] = {
            "kv_connector": "KvtierConnector",
            "kv_connector_module_path": "kvtier.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": settings,
        }

    if variant == "kvtier_hbm":
        options["max_num_seqs"] = 1  # only queued requests are prefetched
        options["gpu_memory_utilization"] = 0.8  # as in the Helm chart
    return vllm.LLM(model, tensor_parallel_size=args.tensor_parallel_size, **options)


def whole_pages(config, tokens):
    """Return the length of a prefix near `tokens` that every variant can hit. config is vLLM's configuration."""
    cache = config.cache_config
    ranks = config.parallel_config.decode_context_parallel_size
    page = cache.effective_attention_block_size or cache.block_size * ranks

    # With a draft, vLLM may compute the last page again.
    pages = max(tokens // page, 2 if config.speculative_config else 1)
    fitting = (config.model_config.max_model_len - hits.SPARE_TOKENS) // page
    if not fitting:
        raise ValueError(f"no page of {page} tokens fits a prompt: raise --max-model-len, or use more GPUs")
    return min(pages, fitting) * page


class Engine:
    """Sends requests to vLLM, and reads its metrics."""

    def __init__(self, llm, variant):
        self._llm = llm
        self._variant = variant

    def generate(self, prompts, count, **options):
        """Return the last prompt's output, and the seconds that all of them took."""
        sampling = vllm.SamplingParams(temperature=0, max_tokens=count, ignore_eos=True, detokenize=False, **options)
        start = time.perf_counter()
        outputs = self._llm.generate([{"prompt_token_ids": prompt} for prompt in prompts], sampling, use_tqdm=False)
        return outputs[-1], time.perf_counter() - start

    def time_steps_during_load(self, prompt, tokens, max_tokens):
        """Load a prompt's first `tokens` tokens while other requests decode in turn, max_tokens each.

        Returns whether they were loaded, and the times of the other requests' steps.
        """
        engine = self._llm.llm_engine
        before = self.metrics()

        def add(name, tokens, count):
            options = {"ignore_eos": True, "detokenize": False, "output_kind": RequestOutputKind.DELTA}
            sampling = vllm.SamplingParams(temperature=0, max_tokens=count, **options)
            engine.add_request(name, {"prompt_token_ids": tokens}, sampling)

        add("decoding", [0], max_tokens)
        token_times, load_start, loaded = [], None, None
        while loaded is None:
            for output in engine.step():
                if output.request_id == "decoding":
                    token_times.append(time.perf_counter())
                    if output.finished:
                        add("decoding", [0], max_tokens)
                else:
                    loaded = output
            if load_start is None and len(token_times) >= IDLE_STEPS:
                load_start = len(token_times) - 1
                add("loading", prompt, 1)
        engine.abort_request(["decoding"])

        # The steps say nothing if the prompt was computed.
        change = self.metrics() - before
        is_whole = loaded.num_cached_tokens + change["kvtier_spot_check_tokens"] >= tokens
        is_loaded = is_whole and change["external_prefix_cache_hits"] > 0
        steps = [1e3 * (end - start) for start, end in itertools.pairwise(token_times)]
        return is_loaded, {
            "prompt_tokens": len(prompt),
            "loaded_tokens": loaded.num_cached_tokens,
            "usual_step_ms": statistics.median(steps[:load_start]),
            "longest_step_ms": max(steps[load_start:], default=None) if is_loaded else None,
        }

    def load_among_prompts(self, prompt):
        """Load a prompt from the middle of a queue of equally long prompts, which the engine must compute.

        Returns the prompt's output, the increase of each metric, and checks that the queue lasted for the whole load.
        """
        engine = self._llm.llm_engine
        options = {"temperature": 0, "max_tokens": 1, "detokenize": False}

        # The connector must not look the other prompts up, which would add to its waiting time. Nor must it save
        # them, which could evict the prompt that is loaded.
        uncached = vllm.SamplingParams(
            **options, skip_reading_prefix_cache=True, extra_args={"kv_transfer_params": hits.NOT_STORED}
        )
        ahead = [f"ahead-{index}" for index in range(PROMPTS_AHEAD)]
        behind = [f"behind-{index}" for index in range(PROMPTS_BEHIND)]
        requests = {name: (hits.random_tokens(len(prompt)), uncached) for name in ahead}
        requests["loading"] = (prompt, vllm.SamplingParams(**options))
        requests |= {name: (hits.random_tokens(len(prompt)), uncached) for name in behind}

        before = self.metrics()
        for name, (tokens, sampling) in requests.items():
            engine.add_request(name, {"prompt_token_ids": tokens}, sampling)

        # Only a finished request has timestamps, so the first and the last prompt behind the load must finish too.
        outputs = {}
        while "loading" not in outputs:
            outputs |= {output.request_id: output for output in engine.step()}
        engine.abort_request([name for name in behind[1:-1] if name not in outputs])
        while engine.has_unfinished_requests():
            outputs |= {output.request_id: output for output in engine.step()}

        # vLLM serves its queue in order, and schedules a request only after its load. So the load has started after
        # the previous prompt was scheduled, and has ended before its own request was scheduled.
        start, end = (outputs[name].metrics.scheduled_ts for name in (ahead[-1], "loading"))
        first, last = (outputs[name].metrics for name in (behind[0], behind[-1]))
        checks = {
            "queued_before_load": last.queued_ts < start,
            "queued_until_after_load": last.scheduled_ts > end,
            "computing_during_load": first.scheduled_ts < end,
        }
        return outputs["loading"], self.metrics() - before, checks

    def metrics(self):
        """Return the counters and gauges, without the prefix "vllm:"."""
        self.generate([[0]], 1)  # they arrive only with a step's outputs
        values = Counter()

        # LLM.get_metrics reads the same registry, but truncates counters to integers, even those of seconds.
        for metric in prometheus_client.REGISTRY.collect():
            if not metric.name.startswith("vllm:"):
                continue
            for sample in metric.samples:
                if sample.name not in (metric.name, f"{metric.name}_total"):
                    continue
                name = metric.name.removeprefix("vllm:")
                if cause := sample.labels.get("cause"):
                    name += f"_{cause}"
                values[name] += sample.value
        return values

    def clear_own_cache(self):
        """Wait for the saves, which a reset would cancel, and then empty vLLM's own cache."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        if self._variant == "offloading":  # it has no gauge of pending saves
            time.sleep(1)
        while self.metrics()["kvtier_pending_saves"] or not self._llm.reset_prefix_cache():
            if time.monotonic() > deadline:
                raise TimeoutError(f"the saves have not ended in {WAIT_TIMEOUT} s")
            time.sleep(0.1)

    def load(self, prompt, tokens, overwrite=False, count=1, **options):
        """Load a prompt's first `tokens` tokens, and generate at least `count`.

        A load is repeated if a spot check has shortened it, or if it came before a registration or a prefetch.
        With overwrite, another prompt first fills the blocks in which vLLM's own cache has held it.
        """
        deadline = time.monotonic() + WAIT_TIMEOUT
        ahead = 1
        while True:
            self.clear_own_cache()
            if overwrite:
                self.generate([hits.random_tokens(len(prompt))], 1, extra_args={"kv_transfer_params": hits.NOT_STORED})
                self.clear_own_cache()

            before = self.metrics()
            if self._variant == "kvtier_hbm":  # it waits behind other requests
                ahead = min(2 * ahead, 32)
                output, seconds = self.generate([[0]] * ahead + [prompt], 8, **options)
            else:
                output, seconds = self.generate([prompt], count, **options)
            change = self.metrics() - before
            checks = path_checks(self._variant, tokens, output.num_cached_tokens, change)

            # After a miss, another attempt would only find what this one has saved.
            missed = output.num_cached_tokens + change["kvtier_spot_check_tokens"] != tokens
            is_late = time.monotonic() > deadline + (WAIT_TIMEOUT if change["kvtier_spot_check_tokens"] else 0)
            if all(checks.values()) or missed or is_late:
                return Load(checks, seconds, output, change)


class Load(NamedTuple):
    """The result of `Engine.load`."""

    checks: dict  # of the path that the tokens took
    seconds: float
    output: vllm.RequestOutput
    change: Counter  # the increase of each metric


class CheckedEngine:
    """Gives an Engine the interface with which `python -m kvtier.check --engine` compares hits."""

    def __init__(self, engine, max_tokens):
        self._engine = engine
        self.max_tokens = max_tokens

    def answer(self, prompt):
        before = self._engine.metrics()
        output, _ = self._engine.generate([prompt], hits.NEW_TOKENS, logprobs=hits.TOP_LOGPROBS)
        return to_answer(output, self._engine.metrics() - before)

    def load(self, prompt, tokens):
        load = self._engine.load(prompt, tokens, overwrite=True, count=hits.NEW_TOKENS, logprobs=hits.TOP_LOGPROBS)
        return to_answer(load.output, load.change)


def to_answer(output, change):
    """Convert a request's output. change has the increase of each metric during the request."""
    steps = output.outputs[0].logprobs[: hits.NEW_TOKENS]
    logprobs = [{str(token): candidate.logprob for token, candidate in step.items()} for step in steps]
    has_nan = any(math.isnan(value) for step in logprobs for value in step.values())
    return hits.Answer(output.num_cached_tokens, int(change["kvtier_hit_tokens"]), [] if has_nan else logprobs)


def path_checks(variant, tokens, cached_tokens, change):
    """Check where a prompt came from. change has the increase of each metric during its request."""
    if variant == "none":
        return {"recomputed": cached_tokens == 0}

    checks = {"loaded": change["external_prefix_cache_hits"] == cached_tokens == tokens > 0}
    copied, from_hbm = change["kvtier_copied_bytes"], change["kvtier_device_copied_bytes"]
    if variant == "kvtier":
        checks["from_ram"] = copied > 0 and from_hbm == 0
    if variant == "kvtier_hbm":
        checks["from_hbm"] = from_hbm == copied > 0
    if variant != "offloading":
        checks["without_cpu_copies"] = change["kvtier_buffered_bytes"] == 0
    return checks


def measure_bandwidth(engine, prompt, tokens):
    """Compare the bandwidth of a load in an idle engine with that of the same load while long prompts are queued.

    Prefills compete with a load for the GPU and for Python's interpreter lock. The bytes and seconds are the
    connector's own counters. Its clock runs in the scheduler, which learns of a load's end only after a step.
    """
    alone = engine.load(prompt, tokens)
    for _ in range(QUEUED_ATTEMPTS):
        engine.clear_own_cache()
        output, change, queue_checks = engine.load_among_prompts(prompt)
        if not change["kvtier_spot_check_tokens"]:
            break

    load_checks = path_checks("kvtier", tokens, output.num_cached_tokens, change)
    load_checks["same_bytes"] = change["kvtier_copied_bytes"] == alone.change["kvtier_copied_bytes"]
    failed = [f"alone: {name}" for name, passed in alone.checks.items() if not passed]
    failed += [f"queued: {name}" for name, passed in (load_checks | queue_checks).items() if not passed]
    if failed:
        return {"not_measured": failed}

    copied = change["kvtier_copied_bytes"]
    alone_seconds, queued_seconds = alone.change["kvtier_wait_seconds"], change["kvtier_wait_seconds"]
    return {
        "bytes": int(copied),
        "alone_ms": 1e3 * alone_seconds,
        "queued_ms": 1e3 * queued_seconds,
        "alone_gb_per_s": copied / alone_seconds / 1e9,
        "queued_gb_per_s": copied / queued_seconds / 1e9,
        "queued_vs_alone": alone_seconds / queued_seconds,
    }


def measure_long_load(engine, variant, config, rng, args):
    """Measure how long the load of a long prompt holds up a request that is decoding, and kvtier's bandwidth.

    Returns the checks of that load, and the measurements. config is vLLM's configuration.
    """
    model = config.model_config

    # On a small GPU, max_model_len is the whole KV cache, which the two requests must share.
    decoded = min(DECODED_TOKENS // args.scale + IDLE_STEPS, model.max_model_len // 4)
    room = model.max_model_len - decoded - 256

    # The estimate of the KV cache's size is far too high for latent attention and for recurrent layers.
    length = max(long_prompt_tokens(*cache_shape(model), args), PROMPT_TOKENS // args.scale)
    prompt = rng.choices(range(VOCABULARY), k=whole_pages(config, min(length, room)) + hits.SUFFIX_TOKENS)
    engine.generate([prompt], 1)
    tokens = engine.generate([prompt], 1)[0].num_cached_tokens
    checks = engine.load(prompt, tokens).checks  # which has its memory registered

    engine.clear_own_cache()
    is_loaded, measured = engine.time_steps_during_load(prompt, tokens, max_tokens=decoded)
    checks["loaded_while_decoding"] = is_loaded
    if variant == "kvtier":
        measured["bandwidth"] = measure_bandwidth(engine, prompt, tokens)
    return {f"long load: {name}": passed for name, passed in checks.items()}, measured


def spot_checks_match(metrics, config):
    """Return whether the connector's spot checks, if the model has any, have found no wrong page."""
    if not metrics["kvtier_spot_checking"]:
        return True

    # With FP8 or experts, for example, a block that is computed again may differ by rounding alone.
    is_noisy = spot_check.report_only_reason(config, "enforce")
    max_error = spot_check.MAX_GPU_ERROR if is_noisy else spot_check.MAX_ERROR
    return metrics["kvtier_spot_checks"] > 0 and metrics["kvtier_spot_check_max_error"] <= max_error


def measure(llm, variant, args):
    """Check the answers from loaded prefixes, and time prefills, loads and decoding."""
    engine, config, rng, scale = Engine(llm, variant), llm.llm_engine.vllm_config, random.Random(0), args.scale

    def random_tokens(count):
        return rng.choices(range(VOCABULARY), k=count)

    # Each round has a new prompt, which is computed, found in vLLM's own cache, and then loaded.
    length = whole_pages(config, (HBM_PROMPT_TOKENS if variant == "kvtier_hbm" else PROMPT_TOKENS) // scale)
    times = []
    for _ in range(ROUNDS):
        prompt = random_tokens(length + hits.SUFFIX_TOKENS)
        _, prefill_seconds = engine.generate([prompt], 1)
        own_hit, own_seconds = engine.generate([prompt], 1)
        load = engine.load(prompt, own_hit.num_cached_tokens)
        times.append((prefill_seconds, own_seconds, load.seconds))
        if not all(load.checks.values()):
            break
    checks = dict(load.checks)
    result = {"checks": checks, "prompt_tokens": len(prompt)}

    # The answers count even if the pages have taken another path.
    if variant.startswith("kvtier"):
        max_tokens = length + hits.SPARE_TOKENS if variant == "kvtier_hbm" else config.model_config.max_model_len
        log = functools.partial(print, file=sys.stderr)
        verdict, reason = hits.check_hits([CheckedEngine(engine, max_tokens)], log)
        checks[f"answers are {verdict.name.lower()}: {reason}"] = verdict is hits.Verdict.RIGHT

    # Decoding without reuse shows what a connector costs when nothing hits.
    if variant != "kvtier_hbm":
        medians = (1e3 * statistics.median(column) for column in zip(*times, strict=True))
        result |= dict(zip(("prefill_ms", "own_cache_ms", "load_ms"), medians, strict=True))
        requests = count = 256 // scale
        seconds = [engine.generate([random_tokens(64) for _ in range(requests)], count)[1] for _ in range(ROUNDS)]
        result["decode_tokens_per_s"] = requests * count / statistics.median(seconds)

    if variant in ("offloading", "kvtier") and all(load.checks.values()):
        long_checks, result["long_load"] = measure_long_load(engine, variant, config, rng, args)
        checks |= long_checks

    if variant.startswith("kvtier"):
        metrics = engine.metrics()
        result["metrics"] = {name: value for name, value in metrics.items() if name.startswith("kvtier_")}
        checks["spot_checks_match"] = spot_checks_match(metrics, config)
        checks["no_nan"] = metrics["kvtier_nan_blocks"] == metrics["kvtier_spot_check_nan_pages"] == 0
        if saved_gib := metrics["kvtier_saved_bytes"] / (1 << 30):
            result["nan_check_ms_per_gib"] = 1e3 * metrics["kvtier_nan_check_seconds"] / saved_gib
        checks["no_failed_loads"] = metrics["kvtier_failed_loads"] == 0
    return result
