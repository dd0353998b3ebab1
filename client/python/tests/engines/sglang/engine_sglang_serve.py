"""Tests both adapters in a real SGLang server, started with the flags in the guide."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import pickle  # noqa: TID251  # SGLang's format for tensors
import re
import shlex
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import engine_models
import pytest
import safetensors.torch
import sglang_writer
import torch
from conftest import eventually, local_client
from launcher import ROOT, SUPPORT, Node
from servers import (
    BLOCK_TOKENS,
    CACHED_TOKENS,
    MODEL,
    SERVED_NAME,
    TIMEOUTS,
    AdapterChecks,
    HTTPServer,
    command,
    new_prompt,
    offline_environment,
    router,
    stored_blocks,
)
from test_session_tracker import CLUSTER, find_session

CPU_FLAGS = f"""--device cpu --attention-backend torch_native --dtype float32 --page-size {BLOCK_TOKENS}
    --max-total-tokens 4096 --context-length 2048 --max-running-requests 4 --chunked-prefill-size 128
    --disable-overlap-schedule --skip-server-warmup --grammar-backend none""".split()
ADMIN_KEY = "test"  # SGLang pauses only for an administrator


class SGLang(HTTPServer):
    health_path = "/v1/loads"
    forked_from = "sglang"

    def __init__(self, directory: Path, flags: list[str], reserved: str = "") -> None:
        program = str(SUPPORT / "sglang_cpu.py")
        names = ["--model-path", MODEL, "--served-model-name", SERVED_NAME, "--admin-api-key", ADMIN_KEY]
        sglang_writer.install(directory / "site")
        env = os.environ | {"PYTHONPATH": os.pathsep.join([str(directory / "site"), os.environ.get("PYTHONPATH", "")])}
        super().__init__([program, *names, *flags, *CPU_FLAGS], env, directory / "log", reserved=reserved)
        self.headers["Authorization"] = f"Bearer {ADMIN_KEY}"

    def generate(self, prompt: list[int], new: int = 16, **fields: Any) -> tuple[list[int], int]:
        sampling = {"temperature": 0, "max_new_tokens": new, "ignore_eos": True}
        reply = self.request("/generate", {"input_ids": prompt, "sampling_params": sampling} | fields)
        return reply["output_ids"], reply["meta_info"]["cached_tokens"]

    def forget(self) -> None:
        def flush() -> bool:
            with contextlib.suppress(urllib.error.HTTPError), self.open("/flush_cache", {}):
                return True
            return False  # SGLang refuses while it is saving

        eventually("a flush", flush)

    def is_busy(self) -> bool:
        return any(load["num_waiting_reqs"] for load in self.request("/v1/loads")["loads"])


def guide_flags(config_flag: str, **settings: Any) -> list[str]:
    """Return the flags of the guide's command that ends with config_flag, with further settings in it."""
    guide = (ROOT / "docs/guides/sglang.md").read_text().replace("\\\n", "")
    found = re.search(rf"launch_server --model-path MODEL (.* {config_flag} '[^']*')", guide)
    assert found is not None
    *flags, config = shlex.split(found[1])
    return [*flags, json.dumps(json.loads(config) | settings)]


@pytest.fixture(scope="class")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with offline_environment(tmp_path_factory.mktemp("node"), bootstrap="true", name="only", **CLUSTER) as started:
        yield started


@pytest.fixture(scope="class")
def engine(request: Any, node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SGLang]:
    with contextlib.closing(SGLang(tmp_path_factory.mktemp("engine"), request.cls.flags())) as server:
        eventually("SGLang to be ready", server.ready, 900)
        yield server


class PurgeChecks(AdapterChecks):
    @pytest.mark.parametrize("cached", [False, True], ids=["with a lookup", "without"])
    def test_request_that_began_before_a_purge_stores_nothing(self, engine: SGLang, node: Node, cached: bool) -> None:
        prompt = new_prompt()
        engine.generate(prompt if cached else new_prompt(), new=1)
        sampling = {"temperature": 0, "max_new_tokens": 1500, "ignore_eos": True}
        request = {"rid": f"long-{cached}", "input_ids": prompt, "sampling_params": sampling, "stream": True}
        with engine.open("/generate", request) as stream:
            events = (json.loads(line[5:]) for line in stream if line.startswith(b"data: {"))
            next(event for event in events if event["meta_info"]["completion_tokens"] > 2 * BLOCK_TOKENS)
            engine.request("/pause_generation", {"mode": "in_place"})
            purge = command(node, "purge", "--tenant=chat", "--yes")
            engine.request("/continue_generation", {})
            engine.open("/abort_request", {"rid": request["rid"]}).close()  # SGLang caches what it has generated
            *_, last = events
        assert (purge.returncode, last["meta_info"]["finish_reason"]["type"]) == (0, "abort")
        engine.forget()
        assert stored_blocks(node) == 0

        prompt, output = self.store(engine, node)  # later requests store again
        assert engine.generate(prompt) == (output, CACHED_TOKENS)


def save_adapter(directory: Path, seed: int) -> None:
    """Write a LoRA adapter for MODEL with random weights."""
    (checkpoint,) = Path(os.environ["HF_HUB_CACHE"]).glob("*/snapshots/*/*.safetensors")
    torch.manual_seed(seed)
    tensors = {}
    for name, weight in safetensors.torch.load_file(checkpoint).items():
        if name.endswith("o_proj.weight"):
            prefix = f"base_model.model.{name.removesuffix('.weight')}"
            tensors[f"{prefix}.lora_A.weight"] = torch.randn(8, weight.shape[1])
            tensors[f"{prefix}.lora_B.weight"] = torch.randn(weight.shape[0], 8)
    directory.mkdir(exist_ok=True)
    safetensors.torch.save_file(tensors, directory / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["o_proj"]}
    (directory / "adapter_config.json").write_text(json.dumps(config))


def adapter_path() -> Path:
    return Path(os.environ["HF_HUB_CACHE"]).with_name("adapter")


def adapter_flags() -> list[str]:
    """Serve an adapter named "a". SGLang keeps only two, and reads one again after evicting it."""
    save_adapter(adapter_path(), seed=0)
    return [
        f"--lora-paths=a={adapter_path()}",
        "--lora-backend=torch_native",
        "--max-host-loras=2",
        "--max-device-loras=2",
    ]


class WriteChecks:
    """A plugin writes the weights. The engine then shares no pages, so these tests must come late."""

    @pytest.mark.parametrize("operation", ["flush", "continue", "resume"])
    def test_unannounced_write(self, engine: SGLang, node: Node, operation: str) -> None:
        def run_operation(write: bool) -> None:
            if operation == "continue":
                engine.request("/pause_generation", {"mode": "in_place"})
            elif operation == "resume":
                engine.request("/release_memory_occupation", {"tags": ["kv_cache"]})
            if write:
                engine.request("/slow_down", {"forward_sleep_time": None})
            if operation == "continue":
                engine.request("/continue_generation", {})
            elif operation == "resume":
                engine.request("/resume_memory_occupation", {"tags": ["kv_cache"]})
            else:
                engine.forget()

        prompt, output = AdapterChecks().store(engine, node)
        run_operation(write=False)
        assert engine.generate(prompt) == (output, CACHED_TOKENS)

        engine.forget()
        warnings = engine.log().count("the weights have changed")
        run_operation(write=True)
        new_output, cached = engine.generate(prompt)
        assert (cached, new_output != output) == (0, True)
        assert engine.log().count("the weights have changed") == warnings + 1


class UpdateChecks(WriteChecks):
    """Each class of tests has an engine of its own, because an update stops token queries from matching."""

    @pytest.mark.parametrize("removal", ["unload", "eviction"])
    def test_adapter_that_is_replaced(self, engine: SGLang, node: Node, removal: str) -> None:
        engine.forget()
        prompt, before = new_prompt(), stored_blocks(node)
        output, _ = engine.generate(prompt, lora_path="a")
        eventually("the pages to be stored", lambda: stored_blocks(node) >= before + CACHED_TOKENS // BLOCK_TOKENS)
        engine.forget()
        assert engine.generate(prompt, lora_path="a") == (output, CACHED_TOKENS)

        save_adapter(adapter_path(), seed=len(removal))
        if removal == "unload":
            engine.request("/unload_lora_adapter", {"lora_name": "a"})
        for name in "a" if removal == "unload" else "bc":
            engine.request("/load_lora_adapter", {"lora_name": name, "lora_path": str(adapter_path())})
        new_output, cached = engine.generate(prompt, lora_path="a")
        assert (cached, new_output != output) == (0, True)

    @staticmethod
    def update_without_a_flush(engine: SGLang, shift: int) -> None:
        (checkpoint,) = Path(os.environ["HF_HUB_CACHE"]).glob("*/snapshots/*/*.safetensors")
        name = "model.embed_tokens.weight"
        tensors = pickle.dumps([(name, safetensors.torch.load_file(checkpoint)[name].float().roll(shift, 0))])
        update = {"serialized_named_tensors": [base64.b64encode(tensors).decode()], "flush_cache": False}
        engine.request("/begin_weight_update", {})
        engine.request("/update_weights_from_tensor", update)
        engine.request("/end_weight_update", {})

    def test_update_after_a_flush(self, engine: SGLang, node: Node) -> None:
        """This is slime's order."""
        prompt, output = AdapterChecks().store(engine, node)
        engine.request("/pause_generation", {})
        engine.forget()
        self.update_without_a_flush(engine, shift=2)
        engine.request("/continue_generation", {})

        before = stored_blocks(node)
        new_output, cached = engine.generate(prompt)
        assert (cached, new_output != output) == (0, True)
        eventually("the pages to be stored", lambda: stored_blocks(node) >= before + CACHED_TOKENS // BLOCK_TOKENS)
        engine.forget()
        assert engine.generate(prompt) == (new_output, CACHED_TOKENS)

    def test_update_without_a_version_or_a_flush(self, engine: SGLang, node: Node) -> None:
        prompt, output = AdapterChecks().store(engine, node)
        engine.generate(new_prompt()[:8])  # the last flush no longer counts
        self.update_without_a_flush(engine, shift=1)

        new_output, cached = engine.generate(prompt)
        assert (cached, new_output != output) == (0, True)
        engine.forget()
        assert engine.generate(prompt) == (new_output, 0)
        assert "the weights are changing" in engine.log()

        prompt, output = AdapterChecks().store(engine, node)
        assert engine.generate(prompt) == (output, CACHED_TOKENS)


class TestLinkerServer(PurgeChecks):
    @staticmethod
    def flags() -> list[str]:
        return guide_flags(
            "--unified-cache-external-linker-config", linker_extra_config=TIMEOUTS, prefetch_policy="wait_complete"
        )

    @pytest.mark.parametrize("name", [MODEL, SERVED_NAME])
    def test_queries_know_the_name_and_the_salt(self, engine: SGLang, node: Node, name: str, tmp_path: Path) -> None:
        prompt = new_prompt()
        engine.generate(prompt, cache_salt="a")
        engine.forget()

        def matched(salt: str) -> int:
            query = {"model": name, "block_size": BLOCK_TOKENS, "token_ids": prompt, "cache_salt": salt}
            (instances,) = json.loads(router(node, "/query", query)).values()
            return sum(instance["longest_matched"] for instance in instances.values())

        assert [matched(salt) for salt in ("a", "b", "")] == [CACHED_TOKENS, 0, 0]
        assert [engine.generate(prompt, **salt)[1] for salt in ({"cache_salt": "a"}, {})] == [CACHED_TOKENS, 0]
        engine.forget()
        (tmp_path / "prompt").write_text(json.dumps(prompt))
        explained = command(node, "explain", f"--namespace={name}", str(tmp_path / "prompt"))
        assert "9 of 9 blocks" in explained.stdout, explained

    @pytest.mark.parametrize(("fields", "want"), [({"priority": -1}, {-1}), ({"store": False}, set())])
    def test_request_of_little_value(self, engine: SGLang, node: Node, fields: Any, want: set[int]) -> None:
        def priorities() -> dict[str, int]:
            engine.forget()  # waits for the saves
            listed = json.loads(command(node, "blocks", "list", "--limit=0", "-o", "json").stdout)
            return {block["blockHash"]: block["priority"] for block in listed["blocks"]}

        before = priorities()
        engine.generate(new_prompt(), sampling_params={"max_new_tokens": 16, "custom_params": {"kvtier": fields}})
        assert {priority for block, priority in priorities().items() if block not in before} == want

    def test_session_id_records_a_session(self, engine: SGLang, node: Node) -> None:
        prompt = new_prompt()
        with local_client(node) as client:
            for turn in range(2):  # the second turn's prefix is in SGLang's own cache
                output, _ = engine.generate(prompt, new=40, session_id="talk")
                blocks = (len(prompt) + len(output) - 1) // BLOCK_TOKENS
                eventually(f"turn {turn}", lambda n=blocks: getattr(find_session(client, "talk"), "blocks", 0) == n)
                prompt += output + new_prompt()[:50]
        assert "finding a page's prefix" not in engine.log()


class TestTwoRanks(AdapterChecks):
    @staticmethod
    def flags() -> list[str]:
        return [*TestLinkerServer.flags(), "--tp-size=2"]

    test_unannounced_write_on_one_rank = WriteChecks.test_unannounced_write


class TestLatentAttention:
    def test_two_ranks_share_one_copy(self, node: Node, tmp_path: Path) -> None:
        torch.manual_seed(0)
        rope = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 2.0, "original_max_position_embeddings": 4096}
        dense = {"first_k_dense_replace": 3, "moe_layer_freq": 1}  # experts would need compiled kernels
        model = engine_models.deepseek(rope_parameters=rope, **dense)
        model.save_pretrained(next(Path(os.environ["HF_HUB_CACHE"]).glob("*/snapshots/*")))
        with contextlib.closing(SGLang(tmp_path, TestTwoRanks.flags())) as engine:
            eventually("SGLang to be ready", engine.ready, 900)
            prompt, output = AdapterChecks().store(engine, node)
            assert engine.generate(prompt) == (output, CACHED_TOKENS)
            assert "parts per page: 1" in engine.log()


class TestStorageServer(PurgeChecks):
    @staticmethod
    def flags() -> list[str]:
        flags = guide_flags("--hicache-storage-backend-extra-config", **TIMEOUTS)
        return [*flags, "--hicache-ratio=2", "--hicache-storage-prefetch-policy=wait_complete"]


class TestLinkerUpdate(UpdateChecks):
    @staticmethod
    def flags() -> list[str]:
        return [*TestLinkerServer.flags(), *adapter_flags()]


class TestStorageUpdate(UpdateChecks):
    @staticmethod
    def flags() -> list[str]:
        return [*TestStorageServer.flags(), *adapter_flags()]
