"""Tests real launch recipes on SGLang's CUDA platform, as `kvtier run` completes them, with a process per rank.

It also keeps SGLang's table in docs/reference/models.md true. A failure prints the row that the page should have.
"""

from __future__ import annotations

import sglang_engine  # isort: split

import json
import logging
import re
import shlex
import subprocess
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest
import sglang_recipes as recipes
import torch
from launcher import BINARY, ROOT, Node
from model_shapes import GPT_OSS, LLAMA, MINIMAX_EAGLE
from sglang.srt.managers.req import Req
from sglang.srt.runtime_context import get_parallel
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang_cells import Cell, cached_cells, cells_of_batch, noise
from sglang_engine import (
    Engine,
    checkpoint,
    forked,
    in_parent,
    kvtier_run,
    linker_flags,
    metrics,
    on_ranks,
    storage_flags,
)
from sglang_recipes import DRAFT_STEPS, MTP, RECIPES, Recipe

from kvtier._integration.nans import describe_coverage
from kvtier.sglang.heads import HeadReplicas
from kvtier.sglang.hit_limit import max_hit_tokens

PAGES = 3  # that each prompt must hit
MIN_TOKENS = 192  # the same, if pages are small

# These only make the pools small.
SMALL_POOLS = "--max-total-tokens 16384 --max-running-requests 16 --max-mamba-cache-size 80 --context-length 8192"
SMALL_POOLS += " --swa-full-tokens-ratio 0.8"

# Chooses the storage backend for an engine that could use the linker.
OWN_BACKEND = shlex.join(["--enable-hierarchical-cache", *storage_flags()])


@pytest.fixture
def node() -> Iterator[Node]:
    noise()
    with sglang_engine.node(BINARY, ram="4GiB", staging="1GiB") as started:
        yield started


def complete(node: Node, recipe: Recipe) -> tuple[str, list[str]]:
    """Return the recipe's checkpoint, and its flags under `kvtier run`, with the chosen adapter made patient."""
    path = checkpoint(node.directory / recipe.name, recipe.config)
    flags = ["--model-path", path, *shlex.split(recipe.flags)]
    if recipe.draft:
        flags += ["--speculative-draft-model-path", checkpoint(node.directory / "draft", recipe.draft)]
    flags = kvtier_run(BINARY, flags) + shlex.split(SMALL_POOLS)
    if "--enable-hierarchical-cache" not in flags:
        return path, flags + linker_flags()

    added = json.loads(flags[flags.index("--hicache-storage-backend-extra-config") + 1])
    return path, ["--hicache-ratio", "0.1", *flags, *storage_flags(**added)]


def prompt_of(group: int, tokens: int, tail: int = 0) -> list[int]:
    """Return the prompt of one group of DP attention, of which that many tokens can be reused.

    tail is how many tokens SGLang computes again at the end of any prompt.
    """
    return [100 + group, *range(200, 200 + tokens + tail + 9)]


def compute(engine: Engine, prompt: list[int], tokens: int, damage: Callable[[list[Cell]], None] | None = None) -> None:
    """Prefill a prompt, and let the engine save it. Then leave no trace of it in the engine."""
    written: list[Cell] = []

    def forward(batch: Any) -> None:
        written.extend(cells_of_batch(engine, batch, tokens))
        for cell in written:
            cell.bytes[cell.rows] = cell.computed(prompt)
        if damage:
            damage(written)

    with mock.patch.object(engine, "forward", forward):
        assert engine.prefill(prompt) == len(prompt)
    engine.flush()

    for cell in written:
        cell.bytes[cell.rows] = 0
    if engine.cache.enable_storage:
        for entry in engine.cache.host_pool_group.entries:
            if entry.host_pool.size_per_token:  # DeepSeek-V4's first pool only allocates slots
                for buffer in entry.host_pool.get_hybrid_pool_buffer():
                    buffer.zero_()

    # Make a load use other slots, and different ones in each pool. An idle scheduler would report those as leaked.
    engine.scheduler.on_idle = lambda: None
    allocator, page = engine.allocator, engine.cache.page_size
    getattr(allocator, "full_attn_allocator", allocator).alloc(5 * page)
    getattr(allocator, "swa_attn_allocator", allocator).alloc(7 * page)
    if engine.scheduler.is_hybrid_ssm:
        allocator.state_slots.alloc(5)


def check_hit(engine: Engine, prompt: list[int], tokens: int) -> list[Cell]:
    """Check the length and the bytes of a prompt's hit, and return its cells."""
    hit = len(prompt) - engine.prefill(prompt)
    assert hit == tokens, f"{hit} of {len(prompt)} tokens have hit, instead of {tokens}"
    cells = cached_cells(engine, prompt)
    wrong = [cell.name for cell in cells if not torch.equal(cell.bytes[cell.rows], cell.computed(prompt))]
    assert not wrong, f"wrong bytes in {len(wrong)} of {len(cells)} buffers, such as {wrong[0]}"
    return cells


@dataclass
class StoredPart:
    namespace: str  # as `kvtier explain` takes it
    kind: str  # as that of a Cell
    page_bytes: int


@dataclass
class Report:
    """What one rank has seen."""

    tokens: int  # of each prompt's hit
    groups: int  # of DP attention, each of which has saved a prompt
    page_tokens: int
    adapter: str
    nan_coverage: str
    computed: dict[str, int]  # the size of each of its cells that every token has
    parts: dict[str, StoredPart]


def stored_parts(engine: Engine) -> dict[str, StoredPart]:
    """Return the parts in the layouts of a rank, by names that are unique in its engine."""
    if engine.cache.linker is not None:
        kinds = {"group0": "token", "group1": "window", "group2": "state"}
        parts = engine.cache.linker.cache_linker._transfers._link.layout.parts
        return {part.name: StoredPart("m", kinds[part.name.partition(".")[0]], part.page_bytes) for part in parts}

    # The storage backend has several namespaces, so the model's name does not select one.
    backend, found = engine.cache.cache_controller.storage_backend, {}
    for name, pool in backend._pools.items():
        if pool.logical:
            continue
        namespace = backend._namespace(name).id.hex()
        found[namespace] = StoredPart(
            namespace, "state" if name == "mamba" else "token", pool.layout.parts[0].page_bytes
        )
    return found


def save_and_load(path: str, flags: list[str]) -> Report:
    """On each rank, save a prompt, load one into wiped pools, and check the bytes."""
    engine = Engine(path, flags, hicache_copies=True)
    page = engine.cache.page_size
    tokens = max(PAGES * page, MIN_TOKENS)
    group, groups = get_parallel().attn_dp_rank, get_parallel().attn_dp_size
    tail = engine.cache.window_reprefill_tail_tokens()
    compute(engine, prompt_of(group, tokens, tail), tokens)
    in_parent("barrier")

    # Under DP attention, each group loads what its neighbour has saved.
    cells = check_hit(engine, prompt_of((group + 1) % groups, tokens, tail), tokens)

    adapter, nan_coverage = "storage backend", "nothing"
    if engine.cache.linker is not None:
        checks = engine.cache.linker.cache_linker._transfers._pools.checks
        adapter, nan_coverage = "linker", describe_coverage(checks.values()).partition(" (")[0]
    computed = {cell.name: cell.size for cell in cells if cell.kind == "token"}
    return Report(tokens, groups, page, adapter, nan_coverage, computed, stored_parts(engine))


def explained_blocks(node: Node, namespace: str, prompt: list[int]) -> int:
    """Return how many of a prompt's blocks `kvtier explain` finds."""
    (node.directory / "prompt").write_text(json.dumps(prompt))
    command = [BINARY, "explain", "--socket", node.socket, "--namespace", namespace, node.directory / "prompt"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=120)
    found = re.search(r"(\d+) of \d+ blocks could be served", output.stdout)
    assert found, output.stdout + output.stderr
    return int(found[1])


def check_recipe(node: Node, recipe: Recipe) -> tuple[list[Report], Counter[str]]:
    """Check a recipe's hit, bytes, size and token query.

    Returns:
        The ranks' reports, and the size of a page of each kind over all ranks.
    """
    reports = on_ranks(recipe.ranks, save_and_load, *complete(node, recipe), actions={"barrier": lambda: None})
    tokens, prompts = reports[0].tokens, reports[0].groups
    pages = tokens // reports[0].page_tokens
    parts = {name: part for report in reports for name, part in report.parts.items()}
    page_bytes: Counter[str] = Counter()
    for part in parts.values():
        page_bytes[part.kind] += part.page_bytes

    # The layouts tell the truth about the node's memory, which rounds each page up.
    expected = prompts * (pages * (page_bytes["token"] + page_bytes["window"]) + page_bytes["state"])
    assert expected <= sum(metrics(node, "kvtier_tier_resident_bytes").values()) <= 1.05 * expected

    if reports[0].adapter == "linker":
        distinct = {name: size for report in reports for name, size in report.computed.items()}
        assert pages * page_bytes["token"] == sum(distinct.values()), "equal bytes are stored once"

    for namespace in {part.namespace for part in parts.values() if part.kind == "token"}:
        assert explained_blocks(node, namespace, prompt_of(0, tokens)) == pages
    return reports, page_bytes


def documented_row(recipe: Recipe, report: Report, page_bytes: Counter[str]) -> str:
    flags = recipe.flags.replace(MTP, "").strip()
    size = f"{page_bytes['token'] / report.page_tokens / 1024:.1f} KiB"
    if page_bytes["window"]:
        size += f", and {page_bytes['window'] / report.page_tokens / 1024:.1f} KiB of windows"
    if page_bytes["state"]:
        size += f", and {page_bytes['state'] / 2**20:.0f} MiB per state"
    cells = [recipe.model, f"`{flags}`" if flags else "none", "MTP" if MTP in recipe.flags else "none"]
    cells += [report.adapter, str(report.page_tokens), size, report.nan_coverage]
    return f"| {' | '.join(cells)} |"


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: recipe.name)
def test_recipe_is_as_documented(node: Node, recipe: Recipe) -> None:
    reports, page_bytes = check_recipe(node, recipe)
    row = documented_row(recipe, reports[0], page_bytes)
    assert row in (ROOT / "docs/reference/models.md").read_text().splitlines(), row


def test_cost_of_a_linker_to_glm_is_as_documented(node: Node) -> None:
    def kib_per_token(path: str, flags: list[str]) -> float:
        pool = Engine(path, flags).allocator.get_kvcache()
        return pool.get_kv_size_bytes() / (pool.size + pool.page_size) / 1024

    linker, backend = (
        forked(kib_per_token, *complete(node, Recipe("glm", "", recipes.GLM, f"{recipes.FP8} {adapter}")))
        for adapter in ("", OWN_BACKEND)
    )
    page = " ".join((ROOT / "docs/reference/models.md").read_text().split())
    assert f"{linker:.1f} KiB on the GPU instead of {backend:.1f} KiB" in page
    assert f"holds {1 - backend / linker:.0%} fewer tokens" in page


# Other ways to divide the same models, with fewer layers and ranks.

SMALL_QWEN = recipes.with_layers(recipes.QWEN_397B, 4)
SMALL_KIMI = recipes.with_layers(recipes.KIMI, 4)
SMALL_GLM = recipes.with_layers(recipes.GLM, 4)
SMALL_MINIMAX = recipes.with_layers(recipes.MINIMAX, 4)
SMALL_V4_1 = recipes.DEEPSEEK_V4_1 | {"num_hidden_layers": 4, "compress_ratios": [0, 2, 1, 1, 0]}
SMALL_V4_1 |= {"kv_source_layer_ids": [1, 2], "index_source_layer_ids": [1, 2], "candidate_source_layer_id": 2}
TWO_HEADS = {"num_hidden_layers": 2, "num_key_value_heads": 2}
SMALL_LLAMA = LLAMA | TWO_HEADS
SMALL_GEMMA4 = recipes.GEMMA4 | {"num_hidden_layers": 6, "num_key_value_heads": 2, "num_global_key_value_heads": 1}
MINIMAX_DRAFT = MINIMAX_EAGLE | {"num_key_value_heads": 1}
ONE_HEAD_LLAMA = LLAMA | {"num_hidden_layers": 1, "num_key_value_heads": 1}
TWO_HEAD_DRAFT = MINIMAX_EAGLE | {"num_key_value_heads": 2}
EAGLE3 = f"--speculative-algorithm EAGLE3 {DRAFT_STEPS}"
CP2 = "--attn-cp-size 2 --enable-prefill-cp --cp-strategy interleave"

VARIANTS = [
    Recipe("replicated-context-shares", "", SMALL_KIMI, "--tp 4 --dcp-size 2"),
    Recipe("heads-under-dp-attention", "", SMALL_QWEN, f"--tp 8 --attn-dp-size 2 --attention-backend trtllm_mha {MTP}"),
    Recipe("replicated-windows", "", GPT_OSS | TWO_HEADS, "--tp 4"),
    Recipe("windows-with-more-heads", "", SMALL_GEMMA4, "--tp 4"),
    Recipe("separate-draft", "", SMALL_MINIMAX, f"--tp 2 {EAGLE3}", MINIMAX_DRAFT),
    Recipe("draft-with-the-same-shapes", "", ONE_HEAD_LLAMA, f"--tp 2 {EAGLE3}", TWO_HEAD_DRAFT),
    Recipe("backend-with-states-and-mtp", "", SMALL_QWEN, f"--attention-backend trtllm_mha {MTP} {OWN_BACKEND}"),
    Recipe("backend-with-whole-context-ranks", "", SMALL_GLM, f"--tp 2 {CP2}"),
]


@pytest.mark.parametrize("recipe", VARIANTS, ids=lambda recipe: recipe.name)
def test_variant_hits(node: Node, recipe: Recipe) -> None:
    check_recipe(node, recipe)


@pytest.mark.parametrize(
    ("config", "flags", "hit_pages"),
    [
        (SMALL_V4_1, "", [1, 2, 2, 2, 2, 2, 2, 3, 3]),
        (SMALL_V4_1, f"{OWN_BACKEND} --hicache-ratio 1", [1, 2, 2, 2, 2, 2, 2, 3, 3]),
        (recipes.with_layers(recipes.DEEPSEEK_V4, 4), MTP, [2, 2, 2, 2, 2, 3, 3, 3, 3]),
    ],
    ids=["v4.1", "v4.1 in the backend", "v4 with mtp"],
)
def test_hit_is_as_long_as_sglangs_own(node: Node, config: Any, flags: str, hit_pages: list[int]) -> None:
    """DeepSeek-V4.1 has pages of 256 tokens, and computes a prompt's last 128 again."""

    def own_hits(path: str, flags: list[str]) -> list[int]:
        engine, hits = Engine(path, flags, hicache_copies=True), []
        for length in (639, 640, 641, 768, 769, 770, 895, 896, 897):
            probe, prompt = ([first, *range(1, length)] for first in (length, 2 * length))
            engine.prefill(probe)
            request = Req("probe", "", array("q", probe), SamplingParams())
            tokens = length - engine.prefill(probe)
            assert max_hit_tokens(request, engine.cache) == tokens

            compute(engine, prompt, tokens)
            check_hit(engine, prompt, tokens)
            hits.append(tokens // engine.cache.page_size)
        return hits

    assert forked(own_hits, *complete(node, Recipe("m", "", config, flags))) == hit_pages


def test_ernie_hits_in_the_storage_backend(node: Node) -> None:
    report = forked(
        save_and_load,
        *complete(node, Recipe("ernie", "", recipes.SMALL_ERNIE, "--hicache-ratio 1")),
        actions={"barrier": lambda: None},
    )
    assert report.adapter == "storage backend"


def test_head_that_is_wrongly_shared_is_detected(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HeadReplicas, "of_all_layers", lambda _: 2)
    with pytest.raises(AssertionError, match="wrong bytes"):
        check_recipe(node, Recipe("llama", "", SMALL_LLAMA, "--tp 2"))


@pytest.mark.parametrize(
    ("recipe", "pages"),
    [
        (Recipe("minimax", "", SMALL_MINIMAX, "--tp 2"), 1),
        (Recipe("kimi", "", SMALL_KIMI, "--tp 2 --dcp-size 2"), 0),  # it has no state before the fault
    ],
    ids=["minimax", "kimi"],
)
def test_nan_on_one_rank_ends_the_stored_prefix(node: Node, recipe: Recipe, pages: int) -> None:
    def hit_pages(path: str, flags: list[str]) -> list[int]:
        engine = Engine(path, flags)
        page = engine.cache.page_size

        def damage(cells: list[Cell]) -> None:
            """Spoil the last row of the second page."""
            if engine.rank == 1:
                cells[0].bytes[cells[0].rows[len(cells[0].rows) // PAGES * 2 - 1], -2:] = 0xFF

        healthy, faulty = prompt_of(0, PAGES * page), prompt_of(1, PAGES * page)
        compute(engine, healthy, PAGES * page)
        compute(engine, faulty, PAGES * page, damage)
        return [(len(prompt) - engine.prefill(prompt)) // page for prompt in (healthy, faulty)]

    assert on_ranks(2, hit_pages, *complete(node, recipe)) == [[PAGES, pages]] * 2


# Advice.


def start_and_listen(path: str, flags: list[str]) -> tuple[int, list[str]]:
    """Start an engine. Returns its page size, and kvtier's warnings about that."""
    with mock.patch.object(logging.getLogger("kvtier"), "warning") as warn:
        engine = Engine(path, flags)
    warnings = [call.args[0] % call.args[1:] for call in warn.call_args_list]
    return engine.cache.page_size, [warning for warning in warnings if "page" in warning]


def logged_reason(path: str, flags: list[str]) -> str:
    """Start an engine that gets no cache, and return why."""
    with mock.patch.object(logging.getLogger("kvtier"), "error") as error:
        Engine(path, flags)
    return error.call_args.args[1]


TREE = "--speculative-algorithm EAGLE --speculative-num-steps 3 --speculative-eagle-topk 4"
TREE += " --speculative-num-draft-tokens 8"


@pytest.mark.parametrize(
    ("config", "flags", "advice"),
    [
        (SMALL_LLAMA, "--page-size 1 --attention-backend triton", "--page-size 64"),
        (SMALL_QWEN, "", "--mamba-radix-cache-strategy extra_buffer"),
        (SMALL_QWEN, OWN_BACKEND, "--mamba-radix-cache-strategy extra_buffer"),
        (SMALL_QWEN, f"--page-size 64 {MTP}", "--attention-backend trtllm_mha"),
        (SMALL_QWEN, TREE, "--page-size 64 --attention-backend triton"),
        (SMALL_MINIMAX, "--page-size 64 --attention-backend trtllm_mha", "--page-size 128"),
    ],
    ids=["dense", "states", "states in the backend", "states and mtp", "tree of drafts", "minimax"],
)
def test_warning_names_the_flags_that_fix_the_page_size(node: Node, config: Any, flags: str, advice: str) -> None:
    _, (warning,) = forked(start_and_listen, *complete(node, Recipe("m", "", config, flags)))
    assert warning.partition(" use ")[2] == advice

    page_tokens, warnings = forked(start_and_listen, *complete(node, Recipe("m", "", config, f"{flags} {advice}")))
    assert (page_tokens >= 64, warnings) == (True, [])


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--tp 4 --dcp-size 2 --attention-backend triton", "remove --dcp-size"),
        ("--kv-cache-dtype nvfp4 --attention-backend trtllm_mha", "use --kv-cache-dtype fp8_e4m3"),
        ("--enable-int8-mamba-checkpoint", "remove --enable-int8-mamba-checkpoint"),
    ],
    ids=["dcp", "fp4", "int8"],
)
def test_refusal_does_not_advise_a_backend_that_sglang_refuses(node: Node, flags: str, advice: str) -> None:
    recipe = Recipe("m", "", SMALL_QWEN, flags)
    for reason in on_ranks(recipe.ranks, logged_reason, *complete(node, recipe)):
        assert re.search(f"cannot copy this KV cache: .*; {advice}, or run without kvtier", reason)


def test_refusal_names_the_flags_that_run_would_add(node: Node) -> None:
    """The linker's log must help with the models that `kvtier run` does not know yet."""
    path = checkpoint(node.directory / "m", recipes.with_layers(recipes.QWEN_NEXT, 4))
    linker = ["--enable-unified-cache-external-linker", "--unified-cache-external-linker-backend", "dynamic"]

    reason = forked(logged_reason, path, [*shlex.split(SMALL_POOLS), *linker, *linker_flags()])
    given = ["--model-path", path, "--page-size", "64"]
    assert given + shlex.split(reason.partition("instead of the linker's: ")[2]) == kvtier_run(BINARY, given)
