"""Check the vLLM connector on a GPU: a prefix from kvtier must give the answer that vLLM's own cache gives.

It needs vLLM, the kvtier package and a node with an HBM tier at KVTIER_SOCKET. run.py runs it.
"""

import os
import random
import time

import torch
import transformers
import vllm

import kvtier

BLOCK_TOKENS = 32


def start_engine(directory, **overrides):
    """Save a tiny random Llama model in directory and start vLLM on it with the kvtier connector."""
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"  # keep the connector's counters in this process
    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 128, "num_attention_heads": 2, "num_key_value_heads": 1}
    config = transformers.LlamaConfig(**sizes, vocab_size=256, num_hidden_layers=2, initializer_range=0.2)
    transformers.LlamaForCausalLM(config).save_pretrained(directory)

    settings = {"load_mode": "in_place", "in_place_tier": "hbm", "stall_timeout": 20, "fetch_timeout": 20}
    settings["spot_check"] = "off"  # both runs must compute the same tokens
    options = {
        "skip_tokenizer_init": True,
        "attention_backend": "TRITON_ATTN",
        "block_size": BLOCK_TOKENS,
        "max_model_len": 4 * BLOCK_TOKENS,
        "max_num_batched_tokens": 4 * BLOCK_TOKENS,
        "max_num_seqs": 2,
        "num_gpu_blocks_override": 16,
        "gpu_memory_utilization": 0.2,
        "kv_transfer_config": {
            "kv_connector": "KvtierConnector",
            "kv_connector_module_path": "kvtier.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {f"kvtier.{name}": value for name, value in settings.items()},
        },
    }
    if hasattr(vllm.EngineArgs, "enable_extensible_kv_cache"):
        options["enable_extensible_kv_cache"] = False
    return vllm.LLM(directory, **options | overrides)


def compare_with_own_cache(llm):
    """Compare the tokens generated from vLLM's own cache with those generated from kvtier's pages."""
    scheduler = llm.llm_engine.engine_core.engine_core.scheduler
    connector = scheduler.connector.scheduler
    prompt = random.Random(0).choices(range(256), k=2 * BLOCK_TOKENS + 3)
    sampling = vllm.SamplingParams(temperature=0, max_tokens=4, ignore_eos=True, detokenize=False)

    def generate():
        llm.llm_engine.add_request("check", {"prompt_token_ids": prompt}, sampling)
        (request,) = scheduler.requests.values()
        while scheduler.has_requests():
            llm.llm_engine.step()
        return list(request.output_token_ids), request.block_hashes

    # The second run hits vLLM's own cache. After the reset, the third must load from kvtier.
    generate()
    want, hashes = generate()
    assert llm.reset_prefix_cache()
    got, _ = generate()
    counts = {name: connector.metrics.values[name] for name in ("hit_tokens", "copied_bytes", "in_place_bytes")}

    # Negative control: other pages under the same hashes must change the answer.
    client, namespace = connector.link.client, connector.link.namespace()
    deadline = time.monotonic() + 60
    while kvtier.ItemOutcome.DEFERRED in client.drop(namespace, hashes) and time.monotonic() < deadline:
        time.sleep(0.01)  # the worker's lease ends in the background
    assert llm.reset_prefix_cache()
    client.write(namespace, hashes, lambda block, part, page: page.fill(0), raise_on_failure=True)
    wrong, _ = generate()

    checks = {
        "loaded": counts["hit_tokens"] == 2 * BLOCK_TOKENS,
        "read_in_place": counts["in_place_bytes"] > 0 and counts["copied_bytes"] == 0,
        "answers_match": got == want,
        "prefix_matters": wrong != want,
    }
    return {"checks": checks, "tokens": [want, got, wrong], **counts}
