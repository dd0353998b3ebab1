"""Checks and times one variant of vLLM, through its public interface and with its default settings."""

import itertools
import random
import statistics
import time
from collections import Counter

import torch
import transformers
import vllm
from vllm.platforms import current_platform
from vllm.sampling_params import RequestOutputKind

VOCABULARY = 256
ROUNDS = 5
LONG_PROMPT_TOKENS = 128 << 10
IDLE_STEPS = 32  # that are timed before the long load
DECODED_TOKENS = 4096  # at most, by each request whose steps are timed
WAIT_TIMEOUT = 120  # seconds, for saves to end and for a load to take its path


def require_platform(rehearse):
    if not (current_platform.is_cpu() if rehearse else current_platform.is_cuda()):
        raise RuntimeError("a rehearsal needs vLLM's CPU build" if rehearse else "vLLM finds no NVIDIA GPU")


def long_prompt_tokens(config, args):
    """Return the length of the long prompt, whose 16-bit KV cache must fit half of the RAM tier."""
    head_size = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
    token_bytes = 4 * config.num_hidden_layers * max(heads, args.tensor_parallel_size) * head_size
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
    config.max_position_embeddings = long_prompt_tokens(config, args) + DECODED_TOKENS // args.scale + 512
    model = transformers.LlamaForCausalLM(config).requires_grad_(False)

    # Attention must be sharp enough for the prefix to matter. But layers that change much would amplify
    # rounding errors until correct pages fail their audits.
    model.model.embed_tokens.weight.normal_()
    for layer in model.model.layers:
        layer.self_attn.q_proj.weight *= 3
        layer.self_attn.o_proj.weight *= 0.25
        layer.mlp.down_proj.weight *= 0.25
    model.to(torch.bfloat16).save_pretrained(directory)
    return directory


def start_engine(variant, model, args):
    """Start vLLM with only the settings that the variant needs."""
    options = {"skip_tokenizer_init": True, "disable_log_stats": False, "enforce_eager": args.rehearse}
    options["worker_extension_cls"] = "contexts.WorkerExtension"
    options["max_model_len"] = -1  # as long as fits, because a small GPU has no room for the long prompt
    if args.rehearse:
        options["block_size"] = 32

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
        options["kv_transfer_config"] = {
            "kv_connector": "KvtierConnector",
            "kv_connector_module_path": "kvtier.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {"kvtier.load_mode": "copy"} if args.rehearse else {},  # as on a GPU
        }

    if variant == "kvtier_hbm":
        options["max_num_seqs"] = 1  # only queued requests are prefetched
        options["gpu_memory_utilization"] = 0.8  # as in the Helm chart
    return vllm.LLM(model, tensor_parallel_size=args.tensor_parallel_size, **options)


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

    def answer(self, prompt):
        """Return the next tokens and their log probability."""
        (output,) = self.generate([prompt], 8, logprobs=0)[0].outputs
        return tuple(output.token_ids), output.cumulative_logprob

    def time_steps_during_load(self, prompt, max_tokens):
        """Load a prompt while other requests decode in turn, max_tokens each. Times their steps."""
        engine = self._llm.llm_engine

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
        is_valid = loaded.num_cached_tokens >= 0.9 * len(prompt)
        steps = [1e3 * (end - start) for start, end in itertools.pairwise(token_times)]
        return {
            "prompt_tokens": len(prompt),
            "loaded_tokens": loaded.num_cached_tokens,
            "usual_step_ms": statistics.median(steps[:load_start]),
            "longest_step_ms": max(steps[load_start:], default=None) if is_valid else None,
        }

    def metrics(self):
        """Return the counters and gauges, without the prefix "vllm:"."""
        self.generate([[0]], 1)  # they arrive only with a step's outputs
        values = Counter()
        for metric in self._llm.get_metrics():
            name = metric.name.removeprefix("vllm:")
            if cause := metric.labels.get("cause"):
                name += f"_{cause}"
            values[name] += getattr(metric, "value", 0)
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

    def load(self, prompt, tokens):
        """Load a prompt's first `tokens` tokens. Returns the checks of the path that they took, and the seconds.

        A load is repeated if an audit has shortened it, or if it came before a registration or a prefetch.
        """
        deadline = time.monotonic() + WAIT_TIMEOUT
        ahead = 1
        while True:
            self.clear_own_cache()
            before = self.metrics()
            if self._variant == "kvtier_hbm":  # it waits behind other requests
                ahead = min(2 * ahead, 32)
                output, seconds = self.generate([[0]] * ahead + [prompt], 8)
            else:
                output, seconds = self.generate([prompt], 1)
            change = self.metrics() - before
            checks = path_checks(self._variant, tokens, output.num_cached_tokens, change)

            # After a miss, another attempt would only find what this one has saved.
            missed = output.num_cached_tokens + change["kvtier_audit_tokens"] < tokens
            is_late = time.monotonic() > deadline + (WAIT_TIMEOUT if change["kvtier_audit_tokens"] else 0)
            if all(checks.values()) or missed or is_late:
                return checks, seconds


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


def measure_long_load(engine, llm, rng, args):
    """Measure how long the load of a long prompt holds up a request that is decoding."""
    model = llm.llm_engine.model_config

    # On a small GPU, max_model_len is the whole KV cache, which the two requests must share.
    decoded = min(DECODED_TOKENS // args.scale + IDLE_STEPS, model.max_model_len // 4)
    length = min(long_prompt_tokens(model.hf_text_config, args), model.max_model_len - decoded - 256)
    prompt = rng.choices(range(VOCABULARY), k=length + 3)
    engine.generate([prompt], 1)
    own_hit, _ = engine.generate([prompt], 1)
    path, _ = engine.load(prompt, own_hit.num_cached_tokens)  # which has its memory registered
    engine.clear_own_cache()
    return engine.time_steps_during_load(prompt, max_tokens=decoded) | {"path": path}


def measure(llm, variant, args):
    """Check the answers from loaded prefixes, and time prefills, loads and decoding."""
    engine, rng, scale = Engine(llm, variant), random.Random(0), args.scale

    def random_tokens(count):
        return rng.choices(range(VOCABULARY), k=count)

    # Each round has a new prompt, which is computed, found in vLLM's own cache, and then loaded.
    length = (4096 if variant == "kvtier_hbm" else 8192) // scale  # prefetches get half of the pool
    suffix = random_tokens(3)
    times, wanted, repeated, loaded = [], [], [], []
    for _ in range(ROUNDS):
        prompt = random_tokens(length) + suffix
        _, prefill_seconds = engine.generate([prompt], 1)
        own_hit, own_seconds = engine.generate([prompt], 1)
        wanted.append(engine.answer(prompt))
        repeated.append(engine.answer(prompt))
        checks, load_seconds = engine.load(prompt, own_hit.num_cached_tokens)
        loaded.append(engine.answer(prompt))
        times.append((prefill_seconds, own_seconds, load_seconds))
        if not all(checks.values()):
            break

    # Equal pages give equal probabilities, unless the engine's own kernels are not repeatable. The prompts
    # end alike, so equal answers would mean that wrong pages could go unnoticed.
    result = {"checks": checks, "vllm": vllm.__version__, "repeatable": repeated == wanted}
    if not result["repeatable"]:
        wanted, loaded = ([tokens for tokens, _ in answers] for answers in (wanted, loaded))
    if variant != "none" and all(checks.values()):
        checks |= {"answers_match": loaded == wanted, "prefix_matters": len(set(wanted)) > 1}

    # Decoding without reuse shows what a connector costs when nothing hits.
    if variant != "kvtier_hbm":
        medians = (1e3 * statistics.median(column) for column in zip(*times, strict=True))
        result |= dict(zip(("prefill_ms", "own_cache_ms", "load_ms"), medians, strict=True))
        requests = count = 256 // scale
        seconds = [engine.generate([random_tokens(64) for _ in range(requests)], count)[1] for _ in range(ROUNDS)]
        result["decode_tokens_per_s"] = requests * count / statistics.median(seconds)

    if variant in ("offloading", "kvtier") and all(checks.values()):
        result["long_load"] = measure_long_load(engine, llm, rng, args)

    if variant.startswith("kvtier"):
        metrics = engine.metrics()
        result["metrics"] = {name: value for name, value in metrics.items() if name.startswith("kvtier_")}
        checks["audits_match"] = metrics["kvtier_audits"] > 0 and metrics["kvtier_audit_mismatches"] == 0
        checks["no_nan"] = metrics["kvtier_nan_blocks"] == metrics["kvtier_audit_nan_pages"] == 0
        if saved_gib := metrics["kvtier_saved_bytes"] / (1 << 30):
            result["nan_check_ms_per_gib"] = 1e3 * metrics["kvtier_nan_check_seconds"] / saved_gib
        checks["no_failed_loads"] = metrics["kvtier_failed_loads"] == 0
    return result
