"""Tests spot checks with SmolLM2-135M-Instruct in bf16 on real CPU kernels.

An engine that has stopped its cache stays so, and each therefore runs in its own process:
engine_vllm_spot_check_model.py CHECKPOINT SOCKET SCENARIO
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import sys
from collections.abc import Callable, Iterator
from pydoc_data.topics import topics
from typing import Any
from unittest import mock

import forked
import huggingface_hub
import numpy as np
import pytest
import torch
import transformers as hf
from engine_vllm_child import (
    BLOCK,
    ENVIRONMENT,
    parse_report,
    sampling,
    scheduler,
    start_engine,
    step_until_idle,
    transfer_config,
)
from launcher import Nodes

from kvtier._integration import blocks

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PAGE_SHAPE = (30, 3, -1)  # layers, heads, bytes
HITS = 20
SPOT_CHECKS = 500

# Faults of the engine that writes the pages, and of the one that reads them.
WRONG_PAGES = {
    "swapped heads": lambda page: page[:, [1, 0, 2]],
    "swapped layers": lambda page: page[[*range(14), 15, 14, *range(16, 30)]],
}
WRONG_READERS = ("no copy", "no mapping", "perturbed weights")

Run = Callable[[str], dict[str, Any]]


@pytest.fixture(scope="module")
def run() -> Iterator[Run]:
    weights = huggingface_hub.snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    with contextlib.closing(Nodes()) as nodes:
        command = [__file__, weights, nodes(ram="1GiB").socket]
        yield lambda scenario: parse_report(
            forked.run("vllm", [*command, scenario], os.environ | ENVIRONMENT, timeout=3600), "RESULT"
        )


@pytest.fixture(scope="module")
def stored(run: Run) -> None:
    run("store")


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize("fault", [*WRONG_PAGES, *WRONG_READERS])
def test_fault_stops_the_cache_within_20_hits(run: Run, fault: str) -> None:
    result = run(fault)
    print(fault, result)
    assert result["spot_check_stopped"] == 1
    assert result["cached"][-1] == 0 < result["cached"][0]


def test_correct_pages_raise_no_alarm(run: Run) -> None:
    """Whether batches round differently depends on the CPU's kernels. With some, every error is 0."""
    result = run("correct")
    print("quantiles 0, 0.5, 0.9, 0.99 and 1:", np.quantile(result["errors"], [0, 0.5, 0.9, 0.99, 1]))
    assert result["spot_checks"] >= SPOT_CHECKS
    assert result.get("spot_check_mismatches", 0) == 0


# The engines' processes.


def documents(weights: str, count: int, tokens: int, seed: str) -> list[list[int]]:
    """Return passages of prose and code from Python's reference."""
    text = hf.AutoTokenizer.from_pretrained(weights)("".join(topics.values())[:400_000]).input_ids
    return [text[start : start + tokens] for start in random.Random(seed).sample(range(len(text) - tokens), count)]


def fault_prompts(weights: str, fault: str) -> list[list[int]]:
    return documents(weights, HITS + 1, 2 * BLOCK + 2, fault if fault in WRONG_PAGES else "correct pages")


def start(weights: str, socket: str, **settings: Any) -> Any:
    transfer = transfer_config(socket, **settings)
    del transfer["kv_connector_extra_config"]["kvtier.spot_check"]
    return start_engine(weights, socket, dtype="bfloat16", max_num_seqs=8, kv_transfer_config=transfer)


def complete(llm: Any, prompts: list[list[int]], new: list[int]) -> list[Any]:
    """Run the prompts together, and wait for their saves and spot checks."""
    batch = [{"prompt_token_ids": prompt} for prompt in prompts]
    outputs = llm.generate(batch, [sampling(count, None) for count in new], use_tqdm=False)
    step_until_idle(llm)
    return list(outputs)


def metrics(llm: Any) -> dict[str, Any]:
    return dict(scheduler(llm).connector.scheduler.metrics.values)


def store(weights: str, socket: str) -> dict[str, Any]:
    """Store the prompts of all faults."""
    llm = start(weights, socket)
    complete(llm, fault_prompts(weights, ""), [1] * (HITS + 1))
    for fault, change in WRONG_PAGES.items():

        def save(*args: Any, real: Any = blocks.HostCopier.save, change: Any = change) -> None:
            real(*args)
            _, group, _, addresses = args
            for address in addresses:
                page = blocks._view_memory(address, 1, group.page_bytes).reshape(PAGE_SHAPE)
                page[:] = change(page)

        with mock.patch.object(blocks.HostCopier, "save", save):
            complete(llm, fault_prompts(weights, fault), [1] * (HITS + 1))
    return metrics(llm)


def perturb_weights_while_loading() -> None:
    """Add noise of 5% to the layers' matrices. The checkpoint's files, and so the namespace, stay the same."""
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

    def perturbed(*args: Any, real: Any = DefaultModelLoader.get_all_weights) -> Iterator[tuple[str, torch.Tensor]]:
        for name, weight in real(*args):
            is_matrix = ".layers." in name and weight.dim() == 2
            yield name, weight + 0.05 * weight.std() * torch.randn_like(weight) if is_matrix else weight

    DefaultModelLoader.get_all_weights = perturbed


def read(weights: str, socket: str, fault: str) -> dict[str, Any]:
    """Send a fault's prompts one by one, until one misses."""
    if fault == "perturbed weights":
        perturb_weights_while_loading()
    llm = start(weights, socket, load_mode={"no copy": "copy", "no mapping": "in_place"}.get(fault, "auto"))
    if fault == "no copy":
        mock.patch.object(blocks.HostCopier, "load").start()
    elif fault == "no mapping":  # only the computed block shows this, because the spot-checked page is copied
        mock.patch("kvtier.vllm.inplace.table.PageTable._write").start()

    cached: list[int] = []
    for prompt in fault_prompts(weights, fault):
        cached.append(complete(llm, [prompt], [1])[0].num_cached_tokens)
        if not cached[-1]:
            break
    return metrics(llm) | {"cached": cached}


def spot_check_correct_pages(weights: str, socket: str) -> dict[str, Any]:
    """Spot-check prompt and reply blocks, in batches that mix prefills, cut at any token, with decodes."""
    llm = start(weights, socket)
    prompts = documents(weights, 32, 5 * BLOCK, "no alarm")
    outputs = complete(llm, prompts, [BLOCK + 8] * len(prompts))
    histories = [prompt + list(output.outputs[0].token_ids) for prompt, output in zip(prompts, outputs, strict=True)]

    from kvtier.vllm.spot_check import SpotChecker

    rng = random.Random(0)
    with mock.patch.object(SpotChecker, "on_report", autospec=True, side_effect=SpotChecker.on_report) as on_report:
        for _ in range(SPOT_CHECKS):
            if metrics(llm).get("spot_checks", 0) >= SPOT_CHECKS:
                break
            assert llm.reset_prefix_cache()
            scheduler(llm).connector.scheduler._spot_checker._samplers.clear()  # every batch is the first
            batch = [ids[: rng.randint(2, 6) * BLOCK + rng.randint(1, 7)] for ids in rng.sample(histories, 8)]
            complete(llm, batch, [rng.randint(1, 3) for _ in batch])
    return metrics(llm) | {"errors": [call.args[2] for call in on_report.call_args_list]}


def main(weights: str, socket: str, scenario: str) -> None:
    special = {"store": store, "correct": spot_check_correct_pages}
    result = special[scenario](weights, socket) if scenario in special else read(weights, socket, scenario)
    print("RESULT", json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
