"""Tests parallel layouts, speculation and hybrid models byte for byte, under vLLM's real scheduler."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers as hf
from conftest import eventually, token_counts
from engine_vllm_scheduling import MODELS, Start, node, pause_calls, prompt, start, weights  # noqa: F401
from engine_vllm_sim import Layer, SimulatedEngine, WrongPageError
from launcher import BINARY, Node, Nodes
from test_session_tracker import find_session, start_two_nodes
from vllm.v1.kv_cache_interface import KVQuantMode

import kvtier
from kvtier._integration import blocks, reshard
from kvtier._integration.saver import Saver
from kvtier.vllm import release

# ruff: noqa: F811

CBOR = {"prefix_caching_hash_algo": "sha256_cbor"}
since_0_35 = pytest.mark.skipif(release.current() < (0, 35), reason="vLLM gained this later")


def tp(size: int, **options: Any) -> dict[str, Any]:
    return {"tensor_parallel_size": size, **CBOR, **options}


def query(node: Node, model: str, tokens: list[int], **fields: Any) -> int:
    """Return the longest prefix that the router API reports."""
    body = json.dumps({"model": model, "token_ids": tokens, **fields}).encode()
    request = urllib.request.Request(
        f"http://127.0.0.1:{node.http_port}/query", body, {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=60) as response:
        return max((match["longest_matched"] for match in json.load(response)["default"].values()), default=0)


def run_kvtier(node: Node, *arguments: str) -> str:
    return subprocess.check_output([BINARY, *arguments, "--socket", node.socket], text=True, timeout=60)


def explain(node: Node, namespace: str, tokens: list[int], directory: Path, *flags: str) -> str:
    (directory / "tokens.json").write_text(json.dumps(tokens))
    return run_kvtier(node, "explain", "--namespace", namespace, *flags, str(directory / "tokens.json"))


def layout_of(engine: SimulatedEngine) -> kvtier.Layout:
    return engine.connector_scheduler.link.layout


# Resharding.


@pytest.mark.parametrize("device", [False, True], ids=["host", "device"])
@pytest.mark.parametrize(
    ("model", "kv_heads", "order", "writer", "reader"),
    [
        *(("full", 8, order, tp(a), tp(b)) for order in ("HNC", "NHC") for a, b in ((8, 4), (2, 8))),
        ("full", 4, "NHC", tp(8), tp(2)),
        ("full", 2, "NHC", tp(4), tp(8)),
        ("full", 8, "NHC", tp(2, pipeline_parallel_size=2), tp(1, pipeline_parallel_size=2)),
        ("mla", 8, "NHC", tp(8), tp(4)),
        ("mla+indexer", 8, "HNC", tp(2), tp(8)),
    ],
    ids=lambda value: f"tp{value['tensor_parallel_size']}" if isinstance(value, dict) else None,
)
def test_other_size_loads_the_prefix(
    start: Start,
    node: Node,
    monkeypatch: pytest.MonkeyPatch,
    model: str,
    kv_heads: int,
    order: str,
    writer: Any,
    reader: Any,
    device: bool,
) -> None:
    if device:
        monkeypatch.setattr(blocks, "new_copier", blocks.DeviceCopier)
        monkeypatch.setattr(blocks, "BATCH_BYTES", 20 << 10)  # less than some pages
    first, second = (start(node, MODELS[model], kv_heads=kv_heads, order=order, engine=e) for e in (writer, reader))
    assert layout_of(first).engine_layout.split("/")[1] == order
    assert first.run(prompt(170)) + second.run(prompt(330)) + first.run(prompt(460)) == [0, 160, 320]
    assert second.metric("resharded_bytes") == second.metric("copied_bytes") > 0
    assert first.metric("failed_loads") == second.metric("failed_loads") == 0


@pytest.mark.parametrize("order", ["HNC", "NHC"])
def test_swapped_heads_are_noticed(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, order: str) -> None:
    def swap(*args: Any, real: Any = reshard.head_slices) -> Any:
        slices = real(*args)
        return dict(zip(slices, reversed(slices.values()), strict=True))

    start(node, kv_heads=8, order=order, engine=tp(8)).run(prompt(170))
    monkeypatch.setattr(reshard, "head_slices", swap)
    with pytest.raises(WrongPageError):
        start(node, kv_heads=8, order=order, engine=tp(4)).run(prompt(170))


@pytest.mark.parametrize("mode", ["copy", "in_place"])
def test_turns_alternate_between_sizes(start: Start, node: Node, weights: str, tmp_path: Path, mode: str) -> None:
    """Each turn hits everything before it. No block is stored twice, and no sibling's hit counts as a miss."""
    engines = [start(node, kv_heads=4, engine=tp(size), load_mode=mode) for size in (1, 2)]
    history: list[int] = []
    for turn in range(6):
        engine, stored = engines[turn % 2], (len(history) - 1) // 32 * 32 if history else 0
        request = engine.add(history + prompt(40, turn), new=45)
        engine.drain()
        assert engine.first_computed[request.request_id] == stored
        history = list(request.all_token_ids)

    assert engines[0].run(history[:-1], new=1) == [480]
    assert query(node, weights, history) == 480
    assert "15 of 15 blocks could be served" in explain(node, weights, history, tmp_path)
    assert sum(engine.metric("saved_bytes") for engine in engines) == 15 * layout_of(engines[0]).parts[0].page_bytes

    # A prefix that an engine has in its own cache is not stored again either.
    saved = engines[0].metric("saved_bytes")
    engines[0].add(history[:-1], new=1)
    engines[0].drain()
    assert engines[0].metric("saved_bytes") == saved

    run_kvtier(node, "purge", "--model", weights, "--yes")
    assert query(node, weights, history) == 0
    assert engines[1].run(history) == [0]


def test_sibling_hits_count_as_hits(start: Start, node: Node, weights: str) -> None:
    start(node, kv_heads=4, engine=tp(2)).run(prompt(170))
    before = token_counts(node, weights)
    assert start(node, kv_heads=4, engine=tp(1)).run(prompt(330)) == [160]
    eventually(
        "the counts", lambda: [b - a for a, b in zip(before, token_counts(node, weights), strict=True)] == [160, 320]
    )


def test_handover_and_session_between_sizes(start: Start, nodes: Nodes) -> None:
    first, second = start_two_nodes(nodes)
    decode = start(second, kv_heads=8, engine=tp(4), handover_timeout=100)
    prefill = start(first, kv_heads=8, engine=tp(2), role="kv_producer")
    session = {"kvtier": {"session": "chat"}}
    with pause_calls(Saver, "_run"):
        prefill.step_until(prefill.add(prompt(330), new=1, params=session).is_finished)
        request = decode.add(prompt(330), new=60, params=prefill.params["0"] | session)
        for _ in range(20):
            decode.step()
    prefill.drain()
    decode.drain()
    assert decode.first_computed[request.request_id] == 320
    assert decode.metric("failed_handovers") == 0

    # The reply is in the same session, and serves the prefill engine from the other node.
    client = decode.connector_scheduler.link.client
    eventually("the reply to be appended", lambda: getattr(find_session(client, "chat"), "blocks", 0) == 12)
    hashes = list(request.block_hashes)
    sibling = prefill.connector_scheduler.link.sibling(4)
    peer = prefill.connector_scheduler.link.client
    eventually("the claims", lambda: peer.lookup(sibling, hashes, first_block=10).usable_blocks == 2)
    eventually("the sibling", lambda: prefill.connector_scheduler._matcher._find_siblings())
    assert prefill.run(list(request.all_token_ids)) == [384]


def test_resharded_prefix_loads_from_disk(start: Start, nodes: Nodes) -> None:
    node = nodes(nvme="64MiB")
    first, second = (start(node, kv_heads=4, engine=tp(size)) for size in (1, 2))
    assert first.run(prompt(170)) + second.run(prompt(330)) == [0, 160]
    node.stop()
    node.start()
    for engine in (first, second):
        engine.wait_attached()
        link = engine.connector_scheduler.link
        eventually(
            "the disk", lambda e=engine, n=link: any(n.client.lookup(n.namespace(), e.requests["0"].block_hashes).tiers)
        )
    assert first.run(prompt(330)) == [320]


PER_TOKEN_SCALES = (("kv_quant_mode", KVQuantMode.FP8_PER_TOKEN_HEAD),)


@pytest.mark.parametrize(
    ("model", "options", "reason"),
    [
        (MODELS["full"], {"reshard": False}, "kvtier.reshard is false"),
        (MODELS["full+window"], {}, "layers other than full attention"),
        (MODELS["full+mamba"], {}, "layers other than full attention"),
        ([Layer(extra=PER_TOKEN_SCALES)] * 2, {}, "not a listed one"),
        (MODELS["full"], {"hf_overrides": {"swa_num_key_value_heads": 8}}, "not a listed one"),
    ],
    ids=["off", "window", "mamba", "per-token scales", "mixed head counts"],
)
def test_unlisted_layouts_stay_separate(
    start: Start, node: Node, tmp_path: Path, model: Any, options: dict[str, Any], reason: str
) -> None:
    engine_options = {key: value for key, value in options.items() if key == "hf_overrides"}
    settings = {key: value for key, value in options.items() if key not in engine_options}
    first, second = (start(node, model, kv_heads=2, engine=tp(size, **engine_options), **settings) for size in (1, 2))
    assert first.run(prompt(170)) + second.run(prompt(70, seed=1)) == [0, 0]
    assert reason in explain(node, second.connector_scheduler.link.namespace().id.hex(), prompt(170), tmp_path)
    assert second.run(prompt(170)) == [0]


@pytest.mark.parametrize("same_scales", [True, False])
def test_fp8_is_resharded_only_with_equal_scales(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, same_scales: bool
) -> None:
    from kvtier.vllm import worker

    def with_scales(config: Any, group: Any, rank: int, caches: Any, real: Any = worker.describe_shard) -> Any:
        for module in config.compilation_config.static_forward_context.values():
            module._k_scale = torch.tensor(0.5 if same_scales else 0.5 + rank)
        return real(config, group, rank, caches)

    monkeypatch.setattr(worker, "describe_shard", with_scales)
    model = [Layer(extra=(("kv_quant_mode", KVQuantMode.FP8_PER_TENSOR),))] * 2
    first, second = (start(node, model, kv_heads=2, engine=tp(size)) for size in (2, 1))
    assert first.run(prompt(170)) + second.run(prompt(170)) == [0, 160 if same_scales else 0]


# Replicated heads and context parallelism.


@pytest.mark.parametrize(
    ("model", "kv_heads", "size", "context", "ranks"),
    [
        ("full", 2, 4, 1, [(0, 1), (2, 3)]),
        ("full+window", 1, 2, 1, [(0, 1), (0, 1)]),
        ("full", 2, 4, 2, [(0,), (1,), (2,), (3,)]),
        ("full", 1, 4, 2, [(0, 2), (1, 3)]),
        ("mla", 1, 4, 4, [(0,), (1,), (2,), (3,)]),
        ("mla+indexer", 1, 4, 2, [(0, 2), (1, 3)]),
    ],
)
@pytest.mark.parametrize(("order", "interleave"), [("HNC", 1), ("NHC", 16)])
def test_equal_ranks_store_once(
    start: Start,
    node: Node,
    model: str,
    kv_heads: int,
    size: int,
    context: int,
    ranks: Any,
    order: str,
    interleave: int,
) -> None:
    options = tp(size, decode_context_parallel_size=context, cp_kv_cache_interleave_size=interleave)
    first, second = (start(node, MODELS[model], kv_heads=kv_heads, order=order, engine=options) for _ in range(2))
    assert first.run(prompt(330)) + second.run(prompt(330), new=80) == [0, 329 // (32 * context) * 32 * context]
    assert [part.ranks for part in layout_of(first).parts] == ranks
    assert second.metric("failed_loads") == 0


def test_ranks_with_other_tokens_must_not_be_merged(start: Start, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvtier.vllm.shards._replicas", lambda *_: (0, 1))
    engine = start(node, MODELS["mla"], kv_heads=1, engine=tp(2, decode_context_parallel_size=2))
    engine.run(prompt(330))
    with pytest.raises(WrongPageError):
        engine.run(prompt(330))


def test_context_parallel_settings_separate_engines(start: Start, node: Node) -> None:
    """All of these have blocks of 64 tokens, and therefore the same hashes."""
    dcp = tp(2, decode_context_parallel_size=2)
    for options in (dcp, dcp | {"cp_kv_cache_interleave_size": 16}, dcp | {"tensor_parallel_size": 4}):
        assert start(node, MODELS["mla"], kv_heads=1, engine=options).run(prompt(330)) == [0]


def test_hybrid_model_with_context_parallelism(start: Start, node: Node) -> None:
    engine = start(node, MODELS["mla+mamba"], kv_heads=1, engine=tp(2, decode_context_parallel_size=2))
    assert engine.run(prompt(330)) + engine.run(prompt(330)) == [0, 320]


def test_context_parallelism_without_proof_is_refused(start: Start, node: Node) -> None:
    with pytest.raises(kvtier.IncompatibleError, match="per-token scales"):
        start(node, [Layer(extra=PER_TOKEN_SCALES)], kv_heads=1, engine=tp(2, decode_context_parallel_size=2))


def test_replicated_head_is_read_in_place_from_each_device(start: Start, nodes: Nodes) -> None:
    node = nodes(hbm="64MiB", device="host:0,host:1")
    engine = start(node, [Layer(head_size=16)] * 3, kv_heads=1, engine=tp(2), load_mode="in_place", in_place_tier="hbm")
    assert engine.run(prompt(330)) + engine.run(prompt(330)) == [0, 320]
    assert engine.metric("copied_bytes") == 0


# Speculation and hybrid models.


def speculation(method: str, directory: Path, weights: str, **config: Any) -> dict[str, Any]:
    """Return the engine options for a method. With MTP, the draft layer is part of the checkpoint."""
    options = {"method": method, "num_speculative_tokens": 2}
    if method == "mtp":
        hf.DeepseekV3Config(architectures=["DeepseekV3ForCausalLM"], num_nextn_predict_layers=1).save_pretrained(
            directory
        )
        # The CPU platform turns chunked prefill off for MLA, so one step must fit any prompt.
        return {"model": str(directory), "speculative_config": options, "max_num_batched_tokens": 1024, **CBOR}
    hf.LlamaConfig(architectures=["LlamaForCausalLM"], num_hidden_layers=1, **config).save_pretrained(directory)
    return {"model": weights, "speculative_config": options | {"model": str(directory)}, **CBOR}


@since_0_35
@pytest.mark.parametrize(("method", "kind"), [("eagle", "full"), ("mtp", "mla")])
def test_draft_layers_hit_and_queries_agree(
    start: Start, node: Node, weights: str, tmp_path: Path, method: str, kind: str
) -> None:
    options = speculation(method, tmp_path / "draft", weights)
    engine = start(node, [Layer(kind), Layer(kind), Layer(kind, is_draft=True)], engine=options)
    request = engine.add(prompt(100), new=150, cache_salt="s")
    engine.drain()
    history = list(request.all_token_ids)

    # The block before a different token has other draft entries.
    for tokens, hit in ((history, 224), ([*history[:192], 501, 501], 160)):
        assert query(node, options["model"], tokens, cache_salt="s") == hit
        assert f": {hit // 32} of " in explain(node, options["model"], tokens, tmp_path, "--cache-salt", "s")
        engine.clear_vllm_cache()
        request = engine.add(tokens, cache_salt="s")
        engine.drain()
        assert engine.first_computed[request.request_id] == hit
    assert query(node, options["model"], history) == 0


def test_draft_model_is_part_of_the_identity(start: Start, node: Node, weights: str, tmp_path: Path) -> None:
    first, second = (speculation("eagle", tmp_path / name, weights) for name in "ab")
    assert [start(node, engine=options).run(prompt(100))[0] for options in (first, second, first)] == [0, 0, 96]


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("reply", [1, 3, 4, 36, 70, 300])
def test_hybrid_next_turn_hits_as_much_as_in_vllm(start: Start, node: Node, reply: int, overlap: bool) -> None:
    first, second = (start(node, MODELS["full+mamba"], overlap=overlap) for _ in range(2))
    request = first.add(prompt(157), new=reply)
    first.drain()
    next_turn = [*request.all_token_ids, *prompt(40, seed=1)]
    (stored,) = second.run(next_turn, new=1)

    first.connector_scheduler._matcher.poll = lambda match: setattr(match, "prefix", kvtier.Prefix(0, 0, ())) or True
    request = first.add(next_turn, new=1)
    first.drain()
    assert stored == first.first_computed[request.request_id]
    if release.current() >= (0, 35):
        assert stored >= (157 + reply - 2) // 32 * 32
