"""Compare kvtier with vLLM's own offloading, with vLLM's default settings. No GPU has run this yet.

Each variant runs in its own process. The report is printed as JSON. The exit status is 1 if a
variant failed, loaded nothing or generated wrong tokens.
"""

import argparse
import contextlib
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time

import kvtier

# The first two are the baselines. The last reads pages in place, and only its tokens are checked.
VARIANTS = ("none", "offloading", "kvtier", "kvtier_hbm", "in_place")
RAM_GIB = 8  # for kvtier and for vLLM's offloading alike
VOCABULARY = 256
ROUNDS = 5
VARIANT_TIMEOUT = 1200  # seconds

# kvtier is on a par with vLLM's offloading within these ratios.
MAX_LOAD_RATIO = 1.1
MIN_DECODE_RATIO = 0.98


def save_model(directory, scale):
    """Save a random model with the KV cache of Llama 8B. Its narrow layers make a connector's cost stand out."""
    import torch
    import transformers

    torch.manual_seed(0)
    heads = max(1, 8 // scale)
    config = transformers.LlamaConfig(
        num_hidden_layers=32,
        num_attention_heads=heads,
        num_key_value_heads=heads,
        hidden_size=128 * heads,
        intermediate_size=128 * heads,
        vocab_size=VOCABULARY,
        max_position_embeddings=16384 // scale + 256,
        initializer_range=0.2,
    )
    transformers.LlamaForCausalLM(config).to(torch.bfloat16).save_pretrained(directory)


def start_engine(args):
    """Start vLLM with only the settings that the variant needs."""
    import vllm
    from vllm.platforms import current_platform

    options = {"skip_tokenizer_init": True}
    if args.run == "offloading":
        options["kv_offloading_size"] = RAM_GIB
    elif args.run != "none":
        options["kv_transfer_config"] = {
            "kv_connector": "KvtierConnector",
            "kv_connector_module_path": "kvtier.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {
                "kvtier.load_mode": "copy",  # the default on a GPU
                "kvtier.audit": "off",  # the first hits would be a block short
            },
        }
    if current_platform.is_cpu():
        options["enforce_eager"] = True
    elif args.run == "kvtier_hbm":
        options["gpu_memory_utilization"] = 0.8  # as in the Helm chart
    return vllm.LLM(args.model, **options)


def measure(llm, scale, expect_loads):
    """Check the tokens generated from loaded prefixes, and time prefills, loads and decoding."""
    import vllm

    rng = random.Random(0)

    def random_tokens(count):
        return rng.choices(range(VOCABULARY), k=count)

    def generate(prompts, count):
        sampling = vllm.SamplingParams(temperature=0, max_tokens=count, ignore_eos=True, detokenize=False)
        start = time.perf_counter()
        outputs = llm.generate([{"prompt_token_ids": prompt} for prompt in prompts], sampling, use_tqdm=False)
        return outputs[0], time.perf_counter() - start

    def clear_engine_cache():
        for _ in range(300):
            if llm.reset_prefix_cache():
                return
            time.sleep(0.1)
            generate([[0]], 1)  # a step releases the blocks of finished saves
        raise TimeoutError("vLLM's blocks are still in use")

    # Each round has a new prompt, which is computed, found in vLLM's own cache, and then loaded.
    suffix = random_tokens(3)
    times = {"prefill_ms": [], "own_cache_ms": [], "load_ms": []}
    answers, loaded, correct = set(), True, True
    for _ in range(ROUNDS):
        prompt = random_tokens(8192 // scale) + suffix
        times["prefill_ms"].append(generate([prompt], 1)[1])
        times["own_cache_ms"].append(generate([prompt], 1)[1])
        want, _ = generate([prompt], 8)
        answers.add(tuple(want.outputs[0].token_ids))
        if expect_loads:
            clear_engine_cache()
            first, seconds = generate([prompt], 1)
            times["load_ms"].append(seconds)
            loaded &= first.num_cached_tokens == want.num_cached_tokens > 0
            correct &= generate([prompt], 8)[0].outputs[0].token_ids == want.outputs[0].token_ids

    # Decoding without reuse shows what a connector costs when nothing hits.
    requests, count = max(2, 256 // scale), max(2, 256 // scale)
    seconds = [generate([random_tokens(64) for _ in range(requests)], count)[1] for _ in range(ROUNDS)]

    # The prompts end alike, so equal answers would mean that wrong pages could go unnoticed.
    checks = {"loaded": loaded, "tokens_match": correct, "prefix_matters": len(answers) > 1}
    result = {name: 1e3 * statistics.median(values) for name, values in times.items() if values}
    result["decode_tokens_per_s"] = requests * count / statistics.median(seconds)
    return {"passed": all(checks.values()), **checks, **result}


def run_in_this_process(args):
    if args.run != "in_place":
        return measure(start_engine(args), args.scale, expect_loads=args.run != "none")

    import vllm_check

    with tempfile.TemporaryDirectory() as model:
        return vllm_check.compare_with_own_cache(vllm_check.start_engine(model, "in_place"), "in_place")


def run_variant(variant, args):
    """Run a variant in a child process, with a new node if it needs one."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as cleanup:
        socket, result = f"{directory}/kvtier.sock", f"{directory}/result.json"
        env = os.environ | {"KVTIER_SOCKET": socket}
        try:
            if variant not in VARIANTS[:2]:
                hbm = 0 if variant == "kvtier" else 2048 // args.scale
                flags = f"--http-listen=off --nvme=0 --ram={RAM_GIB * 1024 // args.scale}MiB --hbm={hbm}MiB".split()
                command = [args.kvtier, "serve", f"--dir={directory}/data", f"--device={args.device}", *flags]
                node = cleanup.enter_context(subprocess.Popen(command, env=env, stdout=sys.stderr))
                cleanup.callback(node.terminate)
                with kvtier.Client(socket) as client:
                    client.wait_ready(60)

            options = [f"--run={variant}", f"--result={result}", f"--model={args.model}", f"--scale={args.scale}"]
            command = [sys.executable, __file__, *options]
            subprocess.run(command, env=env, stdout=sys.stderr, timeout=VARIANT_TIMEOUT, check=True)
        except (subprocess.SubprocessError, kvtier.KvtierError) as e:
            return {"passed": False, "error": str(e)}
        with open(result) as file:
            return json.load(file)


def add_ratios(results):
    """Compare each of kvtier's copy variants with the baselines that ran."""
    none, offloading = (results.get(name, {}) for name in VARIANTS[:2])
    for result in (results.get("kvtier", {}), results.get("kvtier_hbm", {})):
        if result.get("passed") and none.get("passed"):
            result["decode_vs_none"] = result["decode_tokens_per_s"] / none["decode_tokens_per_s"]
        if result.get("passed") and offloading.get("passed"):
            load = result["load_vs_offloading"] = result["load_ms"] / offloading["load_ms"]
            decode = result["decode_vs_offloading"] = result["decode_tokens_per_s"] / offloading["decode_tokens_per_s"]
            result["on_a_par"] = load <= MAX_LOAD_RATIO and decode >= MIN_DECODE_RATIO


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kvtier", default="kvtier", help="path of the kvtier binary")
    parser.add_argument("--device", default="all", help="the node's --device")
    parser.add_argument("--model", help="a model to use instead of the random one")
    parser.add_argument("--scale", type=int, default=1, help="divide all sizes by this factor, up to 64")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    parser.add_argument("--run", help=argparse.SUPPRESS)  # set in the child processes
    parser.add_argument("--result", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.run:
        with open(args.result, "w") as file:
            json.dump(run_in_this_process(args), file)
        return

    with tempfile.TemporaryDirectory() as directory:
        if not args.model:
            args.model = directory
            save_model(directory, args.scale)
        results = {variant: run_variant(variant, args) for variant in args.variants}
    add_ratios(results)
    print(json.dumps(results, indent=2))
    sys.exit(not all(result["passed"] for result in results.values()))


if __name__ == "__main__":
    main()
