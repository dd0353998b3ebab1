"""Tests the connector with public models at their real size, on vLLM's CUDA platform.

It also keeps the tables in docs/reference/models.md true. A failure prints the row that the page should have.
"""

from __future__ import annotations

from engine_vllm_cuda import CudaEngine, CudaWorker, select_gpu  # isort: split

import argparse
import contextlib
import dataclasses
import json
import random
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from engine_vllm_budgets import counting, finish_saves
from engine_vllm_sim import WrongPageError
from launcher import ROOT, Nodes
from model_shapes import DEEPSEEK_V4, FP8, MODELS, MTP, QWEN3_5, QWEN3_DFLASH, Model, dimensions
from vllm.config import ModelConfig, multimodal

from kvtier._hitcheck import compare as hits
from kvtier._integration.loader import Loader
from kvtier._transport.connection import Connection
from kvtier.vllm import compat, windows

Start = Callable[..., CudaEngine]
each_model = pytest.mark.parametrize("model", MODELS, ids=lambda model: model.name)
SMALL_V4 = Model("", "B200", DEEPSEEK_V4 | {"num_hidden_layers": 4, "compress_ratios": [0, 0, 4, 128]}, FP8, 0, 0)


@pytest.fixture
def start(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """A factory of engines, which share one node."""
    monkeypatch.setattr("kvtier._integration.saver._RESERVE_TIMEOUT", 60)  # a busy machine must not skip saves
    node = nodes(ram="8GiB", staging="64MiB")

    def checkpoint(name: str, config: dict[str, Any]) -> str:
        (tmp_path / name).mkdir(exist_ok=True)
        (tmp_path / name / "config.json").write_text(json.dumps(config))
        return str(tmp_path / name)

    with contextlib.ExitStack() as stack:

        def create(model: Model, **flags: Any) -> CudaEngine:
            select_gpu(model.gpu)
            flags = {"max_model_len": model.tokens + 200} | model.flags | flags
            if draft := dict(model.draft):
                flags["speculative_config"] = {"method": draft.pop("method"), "num_speculative_tokens": 3}
                flags["speculative_config"] |= {"model": checkpoint("draft", draft)} if draft else {}
            engine = CudaEngine(checkpoint("model", model.config), node.socket, **flags)
            stack.callback(engine.close)
            engine.wait_attached()
            return engine

        yield create


def prompt(tokens: int) -> list[int]:
    return random.Random(0).choices(range(500), k=tokens)


def save_and_load(engine: CudaEngine, tokens: int) -> float:
    """Check that a prompt hits in a wiped cache, and return the KiB that were saved per token."""
    assert engine.run(prompt(tokens + 5), new=2) == [0]
    saved = engine.metric("saved_bytes")
    assert engine.run(prompt(tokens + 5), new=1) == [tokens]
    assert (engine.metric("saved_bytes"), engine.metric("skipped_blocks")) == (saved, 0)
    return saved / tokens / 1024


def documented_row(model: Model, engine: CudaEngine, saved: float) -> str:
    scheduler, worker = engine.connector_scheduler, engine.workers[0].connector.worker
    layout = scheduler.link.layout
    flags = [
        f"`--{name.replace('_', '-')} {repr(json.dumps(value)) if isinstance(value, dict) else value}`"
        for name, value in model.flags.items()
    ]
    hits, size = f"{scheduler._alignment * layout.block_tokens:,}", f"{saved:.1f} KiB"
    lasting = sum(part.page_bytes / part.blocks_per_page for part in layout.parts if not part.last_blocks)
    if windows.sparse_groups(scheduler._groups):
        window = sum(part.page_bytes * part.last_blocks / part.blocks_per_page for part in layout.parts)
        size = f"{lasting / layout.block_tokens / 1024:.1f} KiB, and {window / 2**20:.1f} MiB per window"
    if scheduler._matcher.has_partial_blocks:
        hits += f"; {layout.block_tokens} at a prompt's end"
        size = f"{lasting / layout.block_tokens / 1024:.1f} KiB"
        size += f", and {sum(part.page_bytes for part in layout.parts) >> 20} MiB per prompt"
    spot_checked = "no" if worker.comparer.obstacle else "yes"
    cells = [model.name, "vLLM", " ".join(flags) or "none", model.draft.get("method", "none"), hits, size, spot_checked]
    cells.append(worker.nan_coverage.partition(" (")[0])
    return f"| {' | '.join(cells)} | shapes, simulated {model.gpu} |"


@each_model
def test_model_hits_within_its_budget(start: Start, model: Model) -> None:
    engine = start(model)
    saved = save_and_load(engine, model.tokens)
    row = documented_row(model, engine, saved)
    assert saved <= model.budget
    assert row in (ROOT / "docs/reference/models.md").read_text().splitlines(), row


class SaveCosts:
    """Counts the RPCs of an engine's workers. Each step waits for its saves, so no two jobs share a call."""

    def __init__(self, engine: CudaEngine, patch: pytest.MonkeyPatch) -> None:
        self._engine = engine
        self._calls: Counter[bytes] = Counter()
        for name in ("call", "unary"):
            patch.setattr(Connection, name, counting(getattr(Connection, name), self._calls))

    def rpcs(self, tokens: list[int], new: int, params: Any = None) -> int:
        """Serve a request, and return the calls of the worker that has made the most."""
        self._calls.clear()
        self._engine.add(tokens, new, params)
        while self._engine.scheduler.has_requests():
            self._engine.step()
            finish_saves(self._engine)
        return max(self._calls[worker.connector.worker.link.client.attachment] for worker in self._engine.workers)

    def rpcs_per_decode_step(self, token: int, params: Any = None) -> float:
        """Return the mean for 256 running requests, each with a reply of 1,024 tokens."""
        return self.rpcs([token] * 3, 1024, params) / 1024 * 256


def sample_only(_: CudaWorker, sequence: Any, tokens: int, drafts: Any) -> list[int]:
    """Replaces the forward pass."""
    return [7] if sequence.computed + tokens >= len(sequence.digests) else []


def start_without_bytes(start: Start, monkeypatch: pytest.MonkeyPatch, model: Model, max_tokens: int) -> CudaEngine:
    """Start an engine with a large cache. Once it has tested its copies, no worker computes or copies anything."""
    monkeypatch.setattr("engine_vllm_cuda._CACHE_BYTES", 8 << 30)
    engine = start(model, max_model_len=max_tokens, max_num_batched_tokens=8192)
    monkeypatch.setattr(CudaWorker, "_compute", sample_only)
    monkeypatch.setattr(CudaWorker, "receive", lambda _, step: step)
    monkeypatch.setattr("kvtier._integration.nans.PageCheck.find_faults", lambda _, addresses: addresses == 0)
    for method in ("load", "save"):
        monkeypatch.setattr(f"kvtier._integration.blocks.HostCopier.{method}", lambda *_, **__: None)
    return engine


@each_model
def test_cost_of_saves(start: Start, monkeypatch: pytest.MonkeyPatch, model: Model) -> None:
    """The documented figures are the budgets. Other tests check the bytes, so no worker computes or copies any."""
    engine = start_without_bytes(start, monkeypatch, model, model.long_prompt + 200)
    engine.run([500], new=1)  # sends the layout
    for worker in engine.workers:
        worker.connector.worker.link.namespace()  # its registration is no part of a save
    costs = SaveCosts(engine, monkeypatch)

    rpcs = costs.rpcs(prompt(model.long_prompt), new=1)
    mib = engine.metric("saved_bytes") / 2**20
    decoding = costs.rpcs_per_decode_step(501)
    with_sessions = costs.rpcs_per_decode_step(502, {"kvtier": {"session": "chat"}})
    assert engine.metric("skipped_blocks") == 0

    if model.config is DEEPSEEK_V4:
        assert mib <= 850
        assert rpcs <= 120
        assert decoding <= 2
        check_size_of_long_load(engine, model.long_prompt)
    row = f"| {model.name} | {model.long_prompt:,} | {mib:,.0f} | {rpcs} | {decoding:.2f} | {with_sessions:.2f} |"
    assert row in (ROOT / "docs/reference/models.md").read_text().splitlines(), row


class HitLengths:
    """Lets the check of an engine's hits see their real lengths. The answers stand for right pages."""

    def __init__(self, engine: CudaEngine, max_tokens: int) -> None:
        self._engine = engine
        self.max_tokens = max_tokens

    def answer(self, tokens: list[int]) -> hits.Answer:
        before = self._engine.metric("hit_tokens")
        request = self._engine.add(tokens, hits.NEW_TOKENS)
        self._engine.drain()
        loaded = int(self._engine.metric("hit_tokens") - before)
        return hits.Answer(self._engine.first_computed[request.request_id], loaded, [{"token": -len(tokens)}])

    def load(self, tokens: list[int], _: int) -> hits.Answer:
        self._engine.clear_vllm_cache()
        return self.answer(tokens)


@each_model
def test_checks_find_hits_to_compare(start: Start, monkeypatch: pytest.MonkeyPatch, model: Model) -> None:
    """Both `kvtier.check --engine` and the GPU check need a hit from kvtier that is as long as vLLM's own."""
    monkeypatch.syspath_prepend(ROOT / "bench/gpucheck")
    import compare
    import engine_flags

    # The GPU check takes the documented flags.
    flags = [f"--{name}={json.dumps(v) if isinstance(v, dict) else v}" for name, v in model.flags.items()]
    assert engine_flags.parse(flags).keys() == model.flags.keys()

    engine = start_without_bytes(start, monkeypatch, model, 25_000)
    lengths, lines = HitLengths(engine, 25_000), []
    assert hits.check_hits([lengths], lines.append)[0] is hits.Verdict.RIGHT, lines
    assert all(line.startswith("ok") for line in lines), lines

    config = engine.core.vllm_config
    args = argparse.Namespace(
        tensor_parallel_size=config.parallel_config.tensor_parallel_size, scale=1, ram_bytes=8 << 30
    )
    assert compare.long_prompt_tokens(*compare.cache_shape(config.model_config), args) > 0
    timed = prompt(compare.whole_pages(config, compare.PROMPT_TOKENS) + hits.SUFFIX_TOKENS)
    lengths.answer(timed)
    own = lengths.answer(timed)
    loaded = lengths.load(timed, own.cached_tokens)
    assert (own.kvtier_tokens, loaded.cached_tokens, loaded.kvtier_tokens) == (0, own.cached_tokens, own.cached_tokens)
    assert own.cached_tokens > compare.PROMPT_TOKENS / 2


def test_gpu_check_sizes_a_model_whose_layers_differ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gemma 4's configuration raises an error if it is asked for one head size."""
    monkeypatch.syspath_prepend(ROOT / "bench/gpucheck")
    import compare

    gemma4 = dimensions("Gemma4ForCausalLM", "gemma4_text", 6, 32, 16, 256, 5376, global_head_dim=512)
    (tmp_path / "config.json").write_text(json.dumps(gemma4))
    model = ModelConfig(str(tmp_path), skip_tokenizer_init=True)
    with pytest.raises(RuntimeError, match="per-layer"):
        _ = model.hf_text_config.head_dim
    args = argparse.Namespace(tensor_parallel_size=2, scale=1, ram_bytes=6 << 30)
    assert compare.long_prompt_tokens(*compare.cache_shape(model), args) == 16384


def check_size_of_long_load(engine: CudaEngine, tokens: int) -> None:
    with mock.patch.object(Loader, "submit", autospec=True, side_effect=Loader.submit) as submit:
        assert engine.run(prompt(tokens), new=1) == [tokens // 256 * 256]
    job = submit.call_args.args[1]
    assert all(any(ids) for ids in zip(*job.blocks.values(), strict=True)), "a hash has no page"
    assert len(job.hashes) < 500


@each_model
def test_model_hits_with_another_block_size(start: Start, model: Model) -> None:
    save_and_load(start(model, block_size=model.other_block_size), model.tokens)


def test_pages_without_their_padding_are_wrong_and_never_shared(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(compat, "spread_kernel_blocks", lambda *_: 1)  # pages then lack their padding
        old_default, old_large = start(SMALL_V4), start(SMALL_V4, block_size=512)
    with pytest.raises(WrongPageError):
        save_and_load(old_large, 512)
    save_and_load(start(SMALL_V4, block_size=512), 512)

    assert old_default.run(prompt(520)) + start(SMALL_V4).run(prompt(520)) == [0, 512]


def test_skipped_window_pages_cost_only_the_first_deep_fork(start: Start) -> None:
    engine = start(dataclasses.replace(SMALL_V4, tokens=1024))
    request = engine.add(prompt(880), new=150)
    engine.drain()
    for shared in (1024, 768, 512):
        assert engine.run([*request.all_token_ids[:shared], 501, 501], new=1) == [shared]
    for token, hit in (501, 0), (502, 256):
        assert engine.run(prompt(256) + [token] * 800, new=1) == [hit]


def test_hybrid_with_a_draft_whose_pages_are_padded_and_divided(start: Start) -> None:
    draft = QWEN3_DFLASH | {"num_hidden_layers": 1, "num_attention_heads": 24, "num_key_value_heads": 6}
    draft |= {"hidden_size": 5120, "dflash_config": draft["dflash_config"] | {"use_swa": False}}
    engine = start(Model("", "B200", QWEN3_5 | {"num_hidden_layers": 4}, {}, 0, 0, draft, tokens=1664))
    assert any(group.padded for group in engine.workers[0].connector.worker._described.values())
    save_and_load(engine, 1664)


def test_multimodal_model_hits_in_another_process(start: Start) -> None:
    model = Model("", "B200", QWEN3_5 | {"num_hidden_layers": 4}, {}, 0, 0, MTP, tokens=832)
    assert start(model).run(prompt(840), new=1) == [0]
    multimodal._generate_shm_name.cache_clear()  # each process draws its own
    assert start(model).run(prompt(840), new=1) == [832]
