"""Changes the weights of a real `vllm serve` over HTTP. Every hit must equal the same engine's uncached answer."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from conftest import eventually
from engine_vllm_child import transfer_config
from engine_vllm_serve import Server
from launcher import Node, Nodes
from safetensors.torch import load_file, save_file
from servers import BLOCK_TOKENS, CACHED_TOKENS, new_prompt

LORA_FLAGS = ("--enable-lora", "--max-lora-rank=8", "--max-cpu-loras=1")


def write_next_checkpoint(source: str, directory: Path, changed: str = "v_proj") -> str:
    """Stand in for a later training step. By default, it changes only weights that the CPU backend packs."""
    shutil.copytree(source, directory)
    tensors = load_file(directory / "model.safetensors")
    save_file({name: -t if changed in name else t for name, t in tensors.items()}, directory / "model.safetensors")
    return str(directory)


def write_adapter(checkpoint: str, directory: Path, seed: int) -> str:
    directory.mkdir(exist_ok=True)
    random = torch.Generator().manual_seed(seed)
    tensors = {}
    for name, weight in load_file(f"{checkpoint}/model.safetensors").items():
        if name.endswith("v_proj.weight"):
            prefix = f"base_model.model.{name.removesuffix('.weight')}"
            tensors[f"{prefix}.lora_A.weight"] = torch.randn(8, weight.shape[1], generator=random) * 0.1
            tensors[f"{prefix}.lora_B.weight"] = torch.randn(weight.shape[0], 8, generator=random) * 0.1
    save_file(tensors, directory / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["v_proj"], "bias": "none"}
    (directory / "adapter_config.json").write_text(json.dumps(config))
    return str(directory)


def load_adapter(server: Server, name: str, path: str, **fields: Any) -> None:
    server.open("/v1/load_lora_adapter", {"lora_name": name, "lora_path": path} | fields).close()


def reload_weights(server: Server, path: str) -> None:
    server.request("/collective_rpc", {"method": "reload_weights", "kwargs": {"weights_path": path}})


def serve(node: Node, model: str, directory: Path, *flags: str) -> contextlib.closing[Server]:
    common = ["--enforce-eager", "--max-model-len=2048", "--max-num-seqs=1", f"--block-size={BLOCK_TOKENS}"]
    common += ["--enable-prompt-tokens-details", "--served-model-name=base"]
    common += ["--kv-transfer-config", json.dumps(transfer_config(node.socket))]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("VLLM_ALLOW_RUNTIME_LORA_UPDATING", "1")
        patch.setenv("TORCHDYNAMO_DISABLE", "1")  # compiling the LoRA kernels takes longer than the tests
        return contextlib.closing(Server(node, model, directory, [*common, *flags]))


def store(server: Server, model: str = "base") -> list[int]:
    """Compute a new prompt, and wait for its saves."""
    prompt = new_prompt()
    server.complete(prompt, 1, model=model)
    wait_for_saves(server)
    return prompt


def wait_for_saves(server: Server) -> None:
    eventually(
        "the saves", lambda: not any(map(server.metrics().get, ("num_requests_running", "kvtier_pending_saves")))
    )


def hit(server: Server, prompt: list[int], model: str = "base") -> int:
    """Return a prompt's cached tokens, after comparing the answer with one that uses no cache."""
    got, want = (
        server.request("/v1/completions", server.body(prompt, 4, model=model, logprobs=1, **salt))
        for salt in ({}, {"cache_salt": str(new_prompt()[:8])})
    )
    scores = [reply["choices"][0]["logprobs"]["token_logprobs"] for reply in (got, want)]
    assert scores[0] == pytest.approx(scores[1], abs=1e-3)
    return (got["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with contextlib.closing(Nodes()) as nodes:
        yield nodes(ram="256MiB")


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> str:
    from model import save_random_model

    directory = tmp_path_factory.mktemp("model")
    save_random_model(directory)
    return str(directory)


@pytest.fixture(scope="module")
def pair(node: Node, checkpoint: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Server, Server]]:
    flags = (*LORA_FLAGS, "--worker-extension-cls=engine_vllm_trainer.Extension")
    with (
        serve(node, checkpoint, tmp_path_factory.mktemp("first"), *flags) as first,
        serve(node, checkpoint, tmp_path_factory.mktemp("second"), *flags) as second,
    ):
        eventually("vLLM to be ready", lambda: first.ready() and second.ready(), 900)
        yield first, second


Pair = tuple[Server, Server]


def test_hits_continue_after_sleep_pause_and_reset(pair: Pair) -> None:
    first, second = pair
    for calls in (("sleep?level=1", "wake_up"), ("pause", "resume"), ("reset_prefix_cache?reset_external=true",)):
        prompt = store(second)
        for call in calls:
            first.request(f"/{call}", {})
        assert (hit(first, prompt), hit(second, store(first))) == (CACHED_TOKENS, CACHED_TOKENS), calls


def test_adapter_is_replaced_under_load(pair: Pair, checkpoint: str, tmp_path: Path) -> None:
    first, second = pair
    old, new = (write_adapter(checkpoint, tmp_path / name, seed) for seed, name in enumerate(("old", "new")))
    for server in pair:
        load_adapter(server, "support", old)
    assert hit(second, store(first, "support"), "support") == CACHED_TOKENS

    # A pause keeps one request running and one queued, however fast the machine is.
    running, queued = new_prompt(), new_prompt()
    body = first.body(running, 1500, model="support", stream=True)
    with first.open("/v1/completions", body) as stream, ThreadPoolExecutor(1) as thread:
        lines = [stream.readline()]
        waiting = thread.submit(first.complete, queued, 1, model="support")
        eventually("a queued request", lambda: first.metrics()["num_requests_waiting"])
        first.request("/pause?mode=keep&clear_cache=false", {})
        before = first.metrics()["generation_tokens"]
        load_adapter(first, "support", new, load_inplace=True)
        first.request("/resume", {})
        eventually("more blocks", lambda: first.metrics()["generation_tokens"] > before + 3 * BLOCK_TOKENS, 300)
        while len(running) < len(queued) + 3 * BLOCK_TOKENS:
            line = lines.pop() if lines else stream.readline()
            running += json.loads(line[6:])["choices"][0]["token_ids"] if line.strip() else []
        stream.close()
        waiting.result()
    wait_for_saves(first)
    assert hit(second, running, "support") >= CACHED_TOKENS
    assert hit(second, queued, "support") == 0


def test_adapter_changes_on_disk_while_it_is_evicted(pair: Pair, checkpoint: str, tmp_path: Path) -> None:
    first, second = pair
    for server in pair:
        load_adapter(server, "legal", write_adapter(checkpoint, tmp_path / "legal", 2))
    assert hit(second, store(first, "legal"), "legal") == CACHED_TOKENS

    load_adapter(first, "medical", write_adapter(checkpoint, tmp_path / "medical", 3))
    write_adapter(checkpoint, tmp_path / "legal", 4)
    assert hit(second, store(first, "legal"), "legal") == 0


@pytest.mark.parametrize("how", ["reload", "extension"])
def test_updated_weights_are_shared_only_with_equal_ones(pair: Pair, checkpoint: str, tmp_path: Path, how: str) -> None:
    first, second = pair
    changed = write_next_checkpoint(checkpoint, tmp_path / "next", "v_proj" if how == "reload" else "input_layernorm")

    def update(server: Server, path: str) -> None:
        if how == "reload":
            reload_weights(server, path)
        else:
            server.request("/collective_rpc", {"method": "load_norms", "args": [path]})

    original = store(first)
    update(first, changed)
    assert hit(second, store(first)) == 0
    assert first.metrics()["kvtier_private"] == 1

    first.reset_prefix_cache()
    assert (hit(first, original), hit(second, store(first))) == (0, 0)

    update(second, changed)
    second.reset_prefix_cache()
    assert hit(second, store(first)) == CACHED_TOKENS

    original = store(first)
    for server in pair:
        update(server, checkpoint)
        server.reset_prefix_cache()
    assert (hit(second, original), hit(second, store(first))) == (0, CACHED_TOKENS)


def test_link_moves_during_startup(node: Node, checkpoint: str, tmp_path: Path) -> None:
    current = tmp_path / "current"
    current.symlink_to(checkpoint)
    (tmp_path / "next").symlink_to(write_next_checkpoint(checkpoint, tmp_path / "release2"))
    with serve(node, str(current), tmp_path / "first", "--worker-cls=engine_vllm_trainer.RolloutWorker") as first:
        eventually("vLLM to be ready", first.ready, 900)
        prompt = store(first)
        assert f"shares no pages with others, because {current} changed" in first.log()
    with serve(node, str(current), tmp_path / "second") as second:
        eventually("vLLM to be ready", second.ready, 900)
        assert hit(second, prompt) == 0
