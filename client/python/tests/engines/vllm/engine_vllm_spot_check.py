"""Tests spot checks of hits under vLLM's real scheduler, with a simulated model."""

from __future__ import annotations

import contextlib
import copy
import math
import random
import subprocess
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from conftest import eventually, lease_count
from engine_vllm_child import BLOCK
from engine_vllm_scheduling import (  # noqa: F401
    MODELS,
    PARALLEL,
    Start,
    both_modes,
    node,
    pause_calls,
    prompt,
    raise_unavailable,
    start,
    stored_chain,
    vllm_log,
    weights,
)
from engine_vllm_sim import Layer, SimulatedEngine, SimulatedWorker
from engine_vllm_weights import call_extension, hit
from launcher import BINARY, Node
from servers import metric_total
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.v1.kv_cache_interface import KVQuantMode
from vllm.v1.request import Request

from kvtier._integration import blocks, reshard
from kvtier._integration.loader import Loader
from kvtier.vllm import compare, scheduler, spot_check

# ruff: noqa: F811

TOKENS = 170
STORED = 160
SPOT_CHECKED = STORED - BLOCK  # the cached tokens of a spot-checked hit

Change = Callable[[np.ndarray], Any]  # of a page's floats: layer, head, token, then keys and values


@pytest.fixture
def spot_checking(start: Start, node: Node) -> Start:
    """A factory of engines that spot-check their hits, as is the default."""
    return lambda *args, **options: start(node, *args, **{"spot_check": "enforce"} | options)


@pytest.fixture
def unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets all engines compute on wrong pages, as real ones do."""
    monkeypatch.setattr(SimulatedWorker, "mixes", property(lambda _: True, lambda *_: None), raising=False)


@contextlib.contextmanager
def saving_wrong_pages(change: Change) -> Iterator[None]:
    """Change the default model's pages before their checksums are computed."""

    def save(self: Any, group: Any, ids: Any, addresses: Any, real: Any = blocks.HostCopier.save) -> None:
        real(self, group, ids, addresses)
        for address in addresses:
            page = blocks._view_memory(address, 1, group.page_bytes).view(np.float32).reshape(3, -1, BLOCK, 16)
            page[:] = change(page.copy())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(blocks.HostCopier, "save", save)
        yield


def prompts(count: int, tokens: int = TOKENS, first: int = 0) -> list[list[int]]:
    return [prompt(tokens, seed) for seed in range(first, first + count)]


def one_by_one(engine: SimulatedEngine, batch: list[list[int]]) -> list[int]:
    return [engine.run(tokens, new=1)[0] for tokens in batch]


def outcomes(engine: SimulatedEngine) -> tuple[float, ...]:
    return tuple(map(engine.metric, ("spot_checks", "spot_check_mismatches", "skipped_spot_checks")))


def status(node: Node) -> str:
    return subprocess.check_output([BINARY, "status", "--socket", node.socket], text=True, timeout=60)


# Correct pages.


def test_node_does_not_count_a_spot_checked_block_as_served(spot_checking: Start, node: Node) -> None:
    engine = spot_checking()
    assert one_by_one(engine, prompts(1) * 2) == [0, SPOT_CHECKED]
    assert outcomes(engine) == (1, 0, 0)
    assert f" {SPOT_CHECKED} from ram" in status(node)


@pytest.mark.parametrize("parallel", [{}, PARALLEL], ids=["one rank", "tp2 pp2"])
@pytest.mark.parametrize("model", ["full", "window", "full+window", "mla", "full+chunked", "two block sizes"])
def test_first_hit_is_spot_checked(spot_checking: Start, model: str, parallel: dict[str, int]) -> None:
    engine = spot_checking(MODELS[model], engine=parallel)
    assert engine.run(prompt(330)) == [0]
    saved = engine.metric("saved_bytes")

    assert engine.run(prompt(330)) == [320 - engine.metric("spot_check_tokens")]
    assert engine.metric("spot_check_tokens") == (2 * BLOCK if model == "two block sizes" else BLOCK)
    assert outcomes(engine) == (1, 0, 0)
    assert (engine.metric("spot_check_max_error"), engine.metric("saved_bytes")) == (0, saved)
    assert engine.run(prompt(330)) == [320]


@both_modes
def test_later_hits_are_sampled(spot_checking: Start, mode: str) -> None:
    engine = spot_checking(load_mode=mode)
    batch = prompts(spot_check.FIRST_PAGES + 1)
    engine.run(*batch)
    assert one_by_one(engine, batch[:-1]) == [SPOT_CHECKED] * spot_check.FIRST_PAGES
    sample = [STORED] * (spot_check.SAMPLE_INTERVAL - 1) + [SPOT_CHECKED]
    assert one_by_one(engine, batch[-1:] * 2 * spot_check.SAMPLE_INTERVAL) == 2 * sample
    assert outcomes(engine) == (spot_check.FIRST_PAGES + 2, 0, 0)
    assert (engine.metric("in_place_bytes") > 0) == (mode == "in_place")


def test_large_blocks_are_sampled_less_often(spot_checking: Start) -> None:
    """A request of the agent workload computes about 3,500 tokens, of which 0.5% are 17."""
    engine = spot_checking([Layer(extra=(("block_size", 256),))], engine={"block_size": 256})
    one_by_one(engine, [prompt(520)] * 2)
    first = engine.metric("spot_check_tokens")
    one_by_one(engine, [prompt(520)] * 64)
    assert 0 < engine.metric("spot_check_tokens") - first <= 64 * 8


def test_off(spot_checking: Start, vllm_log: pytest.LogCaptureFixture) -> None:
    engine = spot_checking(spot_check="off")
    assert one_by_one(engine, [prompt(TOKENS)] * 20) == [0] + [STORED] * 19
    assert engine.metric("spot_checking") == 0
    assert "hits are not spot-checked, because kvtier.spot_check is off" in vllm_log.text


@pytest.mark.parametrize(
    "model",
    [MODELS["full+mamba"], MODELS["mla+indexer"], [Layer(extra=(("kv_quant_mode", KVQuantMode.FP8_PER_TOKEN_HEAD),))]],
    ids=["recurrent", "indexer", "per-token scales"],
)
def test_layouts_that_cannot_be_compared(spot_checking: Start, model: Any, vllm_log: pytest.LogCaptureFixture) -> None:
    engine = spot_checking(model)
    assert one_by_one(engine, [prompt(330)] * 2) == [0, 320]
    assert engine.metric("spot_checking") == 0
    assert [record.levelname for record in vllm_log.records if "hits are not spot-checked" in record.message] == [
        "WARNING"
    ]


def test_hit_is_not_lost_if_its_earlier_window_is_missing(spot_checking: Start) -> None:
    engine = spot_checking(MODELS["window"])
    engine.run(prompt(330))
    client, ns, hashes = stored_chain(engine)
    client.drop(ns, hashes[6:7])  # the last window has the blocks 7 to 9
    assert engine.run(prompt(330)) == [320]
    assert outcomes(engine) == (0, 0, 0)


def test_handover_is_spot_checked(spot_checking: Start) -> None:
    prefill, decode = spot_checking(role="kv_producer"), spot_checking(role="kv_consumer")
    for name in "01":  # the second time, the prefill engine spot-checks too
        prefill.run(prompt(TOKENS), new=1)
        assert prefill.params[name]["kvtier_handover"]["blocks"] == STORED // BLOCK
    assert decode.run(prompt(TOKENS), params=prefill.params["1"]) == [SPOT_CHECKED]
    assert outcomes(prefill) == outcomes(decode) == (1, 0, 0)
    assert decode.metric("failed_handovers") == 0


# Wrong pages.


def one_nan(page: np.ndarray) -> np.ndarray:
    page[2, 1, 5, 3] = math.nan
    return page


def scale_values_of_one_layer(page: np.ndarray) -> np.ndarray:
    page[1, :, :, 8:] *= 1.12  # below the threshold if keys or other layers dilute it
    return page


FAULTS: dict[str, Change] = {
    "swapped heads": lambda page: page[:, ::-1],
    "swapped layers": lambda page: page[[0, 2, 1]],
    "zeros": np.zeros_like,
    "small error": scale_values_of_one_layer,
}


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("fault", FAULTS)
def test_three_wrong_pages_stop_the_cache(spot_checking: Start, fault: str) -> None:
    engine = spot_checking()
    with saving_wrong_pages(FAULTS[fault]):
        engine.run(*prompts(4))
    assert one_by_one(engine, prompts(4)) == [SPOT_CHECKED] * 3 + [0]
    assert outcomes(engine) == (3, 3, 0)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_computed_nan_is_reported_and_stops_nothing(
    spot_checking: Start, monkeypatch: pytest.MonkeyPatch, vllm_log: Any, failures: Any, value: float
) -> None:
    def overflow(self: Any, shard: Any, computed: Any, stored: Any, real: Any = compare.Comparer._error) -> Any:
        computed.numpy().view(np.float32)[-1] = value
        return real(self, shard, computed, stored)

    monkeypatch.setattr(compare.Comparer, "_error", overflow)
    engine = spot_checking()
    engine.run(*prompts(4))
    assert one_by_one(engine, prompts(4)) == [SPOT_CHECKED] * 4
    assert (engine.metric("spot_check_failed"), engine.metric("spot_check_stopped")) == (1, 0)
    assert "computed with NaN" in vllm_log.text


@pytest.mark.usefixtures("unchecked")
def test_stored_nan_is_reported_and_stops_nothing(
    spot_checking: Start, node: Node, vllm_log: Any, failures: Any
) -> None:
    engine = spot_checking(check_nan=False)
    with saving_wrong_pages(one_nan):
        engine.run(*prompts(4))
    assert one_by_one(engine, prompts(4) * 2) == [SPOT_CHECKED] * 4 + [STORED] * 4
    assert (engine.metric("spot_check_nan_pages"), engine.metric("spot_check_stopped")) == (4, 0)
    assert "purge --model" in vllm_log.text
    eventually("a warning", lambda: "stored NaN" in status(node) and "purge --model" in status(node))


@pytest.mark.usefixtures("unchecked")
@both_modes
def test_stopped_engine(
    spot_checking: Start, start: Start, node: Node, weights: str, vllm_log: pytest.LogCaptureFixture, mode: str
) -> None:
    writer, engine = start(node), spot_checking(load_mode=mode)
    with saving_wrong_pages(FAULTS["swapped heads"]):
        writer.run(*prompts(3))
    one_by_one(engine, prompts(2))
    assert "spot_check" not in status(node)

    # A running request finishes, but saves nothing more. vLLM's own cache forgets the wrong blocks.
    running = engine.add(prompts(3)[2], new=200)
    engine.step_until(lambda: engine.metric("spot_check_stopped"))
    again = engine.add(prompts(3)[2])
    engine.drain()
    assert (running.num_output_tokens, engine.first_computed[again.request_id]) == (200, 0)
    assert engine.run(prompt(TOKENS, 9)) == [0]
    assert writer.run(prompt(TOKENS, 9)) == [0]
    assert writer.run(list(running.all_token_ids))[0] < 300
    assert one_by_one(writer, prompts(3)) == [STORED] * 3, "no page was deleted"

    assert (engine.metric("spot_check_failed"), engine.metric("attached")) == (1, 0)
    (error,) = [record.message for record in vllm_log.records if record.levelname == "ERROR"]
    assert "has stopped loading and saving" in error
    assert "kvtier purge" in error
    for _ in range(2):
        eventually("the warning", lambda: "has stopped loading and saving" in status(node))
        assert "kvtier purge" in status(node)
        eventually("the model's name", lambda: f'spot checks of model "{weights}"' in status(node))
        assert metric_total(node, "kvtier_cache_failed_spot_checks") == 1
        node.stop()
        node.start()
    engine.connector_scheduler.link.client.close()
    eventually("the warning to end with the engine", lambda: "spot_check" not in status(node))


@pytest.mark.usefixtures("unchecked")
def test_one_wrong_page_does_not_stop_the_cache(spot_checking: Start) -> None:
    engine = spot_checking()
    with saving_wrong_pages(FAULTS["zeros"]):
        engine.run(prompt(TOKENS))
    assert 0 not in one_by_one(engine, [prompt(TOKENS)] * 40)
    assert engine.metric("spot_check_mismatches") > spot_check.MISMATCH_LIMIT
    assert engine.metric("spot_check_failed") == 0


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("tokens", [TOKENS, BLOCK + 5], ids=["long hits", "hits of one block"])
@pytest.mark.parametrize("copier", [blocks.HostCopier, blocks.DeviceCopier])
def test_load_that_never_happens_is_caught_within_20_hits(
    spot_checking: Start, monkeypatch: pytest.MonkeyPatch, copier: Any, tokens: int
) -> None:
    """The fault begins after the first spot checks."""
    if copier is blocks.DeviceCopier:
        monkeypatch.setattr(blocks, "new_copier", copier)
    engine = spot_checking()
    engine.run(*prompts(20, tokens))
    one_by_one(engine, prompts(16, tokens))
    assert engine.metric("spot_checks") > engine.metric("spot_check_mismatches") == 0

    monkeypatch.setattr(copier, "load", lambda *_, **__: None)
    one_by_one(engine, prompts(20, tokens))
    assert engine.metric("spot_check_stopped") == 1


@pytest.mark.usefixtures("unchecked")
def test_one_wrong_rank_is_enough(spot_checking: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = spot_checking(engine=PARALLEL)
    engine.run(*prompts(3))
    for copier in engine.workers[2].connector.worker._loader._copiers:
        monkeypatch.setattr(copier, "load", lambda *_, **__: None)
    one_by_one(engine, prompts(3))
    assert (outcomes(engine), engine.metric("spot_check_stopped")) == ((3, 3, 0), 1)


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("order", ["HNC", "NHC"])
def test_resharded_hits(spot_checking: Start, monkeypatch: pytest.MonkeyPatch, order: str) -> None:
    writer, engine = (spot_checking(kv_heads=4, order=order, engine={"tensor_parallel_size": size}) for size in (4, 2))
    writer.run(*prompts(4))

    # Each size has its own first spot checks, and the computed block is not stored beside the resharded ones.
    own = prompts(spot_check.FIRST_PAGES, first=10)
    one_by_one(engine, own + own)
    saved = engine.metric("saved_bytes")
    assert engine.run(prompts(4)[3]) == [SPOT_CHECKED]
    assert (outcomes(engine), engine.metric("saved_bytes")) == ((spot_check.FIRST_PAGES + 1, 0, 0), saved)

    def swap(*args: Any, real: Any = reshard.head_slices) -> Any:
        slices = real(*args)
        return dict(zip(slices, reversed(slices.values()), strict=True))

    monkeypatch.setattr(reshard, "head_slices", swap)
    assert one_by_one(engine, prompts(4)) == [SPOT_CHECKED] * 3 + [0]


@pytest.mark.usefixtures("unchecked")
def test_report_only(spot_checking: Start, node: Node, vllm_log: pytest.LogCaptureFixture) -> None:
    engine = spot_checking(spot_check="report")
    with saving_wrong_pages(FAULTS["swapped heads"]):
        engine.run(*prompts(14))
    assert one_by_one(engine, prompts(14))[-3:] == [STORED] * 3, "it returns to sampling"
    assert (engine.metric("spot_check_failed"), engine.metric("spot_check_stopped")) == (1, 0)
    assert vllm_log.text.count("still uses the cache, because kvtier.spot_check is report") == 1
    eventually("the warning", lambda: "still uses the cache" in status(node))
    assert "purge" not in status(node) + vllm_log.text
    assert "ERROR" not in {record.levelname for record in vllm_log.records}


def with_image() -> dict[str, Any]:
    image = MultiModalFeatureSpec(None, "image", "reused UUID", PlaceholderRange(offset=0, length=4))
    return {"mm_features": [image]}


def with_embeddings() -> dict[str, Any]:
    return {"prompt_embeds": torch.ones(TOKENS, 4)}


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize("fields", [with_image, with_embeddings])
def test_media_and_embeddings_cannot_stop_the_cache(
    spot_checking: Start, node: Node, monkeypatch: pytest.MonkeyPatch, fields: Any
) -> None:
    engine = spot_checking()
    monkeypatch.setattr(Request, "has_encoder_inputs", False)  # the simulated model has no encoder

    def run_all() -> None:
        for tokens in prompts(spot_check.FIRST_PAGES):
            engine.clear_vllm_cache()
            engine.add(tokens, 1, **fields())
            engine.drain()

    with saving_wrong_pages(FAULTS["swapped heads"]):
        run_all()
    run_all()
    assert (outcomes(engine), engine.metric("spot_check_media_mismatches")) == (
        (spot_check.FIRST_PAGES, 0, 0),
        spot_check.FIRST_PAGES,
    )
    assert (engine.metric("spot_check_failed"), metric_total(node, "kvtier_cache_failed_spot_checks")) == (0, 0)
    assert one_by_one(engine, prompts(1, first=20) * 2) == [0, SPOT_CHECKED], "text still has its own first spot checks"


@pytest.mark.parametrize(
    ("computed", "stored", "error"),
    [
        ([math.nan, math.inf, 2], [math.nan, math.nan, 2], math.nan),
        ([math.nan, math.nan], [math.nan, math.nan], math.nan),
        ([2, 2], [-math.inf, 2], math.nan),
        ([math.nan, 2], [2, math.nan], math.nan),
        ([math.inf, 2], [2, 2], math.inf),
    ],
)
def test_values_that_are_not_finite(computed: list[float], stored: list[float], error: float) -> None:
    assert compare._relative_error(np.array(computed), np.array(stored)) == pytest.approx(error, nan_ok=True)


def test_overflow_hides_no_wrong_layer() -> None:
    assert compare.worst_error([0.01, math.inf]) == math.inf
    assert compare.worst_error([1.4, math.inf]) == 1.4
    assert math.isnan(compare.worst_error([1.4, math.nan, math.inf]))


@pytest.mark.usefixtures("unchecked")
def test_fp8_is_compared_but_only_reported(spot_checking: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    fp8 = (("dtype", torch.uint8), ("kv_quant_mode", KVQuantMode.FP8_PER_TENSOR))
    engine = spot_checking([Layer(head_size=32, extra=fp8)] * 3, engine={"kv_cache_dtype": "fp8"})
    engine.run(*prompts(4))
    monkeypatch.setattr(blocks.HostCopier, "load", lambda *_, **__: None)
    assert one_by_one(engine, prompts(4)) == [SPOT_CHECKED] * 4
    assert (engine.metric("spot_check_failed"), engine.metric("spot_check_stopped")) == (1, 0)


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"architectures": ["MixtralForCausalLM"], "num_local_experts": 4, "num_experts_per_tok": 2}, "experts"),
        ({"model_type": "deepseek_v2", "kv_lora_rank": 512, "qk_rope_head_dim": 64}, "latent attention"),
    ],
    ids=["experts", "mla"],
)
def test_noisy_models_are_only_reported(
    spot_checking: Start, vllm_log: pytest.LogCaptureFixture, config: dict[str, Any], reason: str
) -> None:
    spot_checking(engine={"hf_overrides": config})
    (line,) = [line for line in vllm_log.messages if "only report mismatches" in line]
    assert reason in line


@pytest.mark.usefixtures("unchecked")
def test_on_a_gpu_only_large_errors_stop_the_cache(
    spot_checking: Start, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_gpu(config: Any, *args: Any) -> spot_check.SpotChecker:
        config = copy.copy(config)
        config.device_config = SimpleNamespace(device_type="cuda")
        return spot_check.SpotChecker(config, *args)

    monkeypatch.setattr(scheduler, "SpotChecker", on_gpu)
    engine = spot_checking()
    with saving_wrong_pages(lambda page: 1.9 * page):
        engine.run(*prompts(4))
    assert one_by_one(engine, prompts(4)) == [SPOT_CHECKED] * 4
    eventually("the warning", lambda: "still uses the cache" in status(node))

    with saving_wrong_pages(FAULTS["swapped heads"]):
        engine.run(*prompts(4, first=4))
    assert one_by_one(engine, prompts(4, first=4)) == [SPOT_CHECKED] * 3 + [0]
    eventually("the warning", lambda: "has stopped" in status(node))


# Interruptions.


def test_comparison_delays_no_request_and_holds_no_block(spot_checking: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = set()

    def error(*args: Any, real: Any = compare._relative_error) -> Any:
        threads.add(threading.current_thread())
        return real(*args)

    monkeypatch.setattr(compare, "_relative_error", error)
    engine = spot_checking(engine={"num_gpu_blocks_override": 20})
    engine.run(prompt(TOKENS))
    engine.clear_vllm_cache()
    with pause_calls(compare.Comparer, "_run"):
        engine.step_until(engine.add(prompt(TOKENS)).is_finished)
        engine.step_until(engine.add(prompt(590, 1)).is_finished)  # overwrites every block
    engine.drain()
    assert outcomes(engine) == (1, 0, 0)
    assert threading.current_thread() not in threads


@pytest.mark.parametrize("tokens", [TOKENS, BLOCK + 5], ids=["long hit", "hit of one block"])
def test_evicted_page_is_not_replaced_by_the_computed_block(
    spot_checking: Start, monkeypatch: pytest.MonkeyPatch, tokens: int
) -> None:
    monkeypatch.setattr(spot_check, "SAMPLE_INTERVAL", 1)
    monkeypatch.setattr(spot_check, "MAX_TOKENS_PER_HIT", BLOCK)
    engine = spot_checking()
    engine.run(prompt(tokens))
    engine.clear_vllm_cache()
    client, ns, hashes = stored_chain(engine)

    def evict(*args: Any, real: Any = spot_check.SpotChecker.on_hit) -> None:
        client.drop(ns, hashes[-1:])
        real(*args)

    monkeypatch.setattr(spot_check.SpotChecker, "on_hit", evict)
    with pause_calls(compare.Comparer, "_run"):
        request = engine.add(prompt(tokens))
        engine.step_until(lambda: request.is_finished() and not engine.metric("pending_saves"))
    engine.drain()
    assert outcomes(engine) == (0, 0, 1)


@pytest.mark.parametrize("failing", [(Loader, "_fetch"), (compare, "_relative_error"), (torch, "cat")])
def test_failure_only_skips_the_spot_check(spot_checking: Start, monkeypatch: pytest.MonkeyPatch, failing: Any) -> None:
    engine = spot_checking()
    engine.run(prompt(TOKENS))
    monkeypatch.setattr(*failing, raise_unavailable)
    engine.run(prompt(TOKENS))
    assert outcomes(engine) == (0, 0, 1)


@pytest.mark.usefixtures("unchecked")
def test_weight_update_raises_no_alarm(spot_checking: Start) -> None:
    engine = spot_checking(engine={"num_gpu_blocks_override": 20, "max_num_batched_tokens": 16})
    engine.run(prompt(TOKENS))
    engine.clear_vllm_cache()
    request = engine.add(prompt(TOKENS))
    engine.step_until(lambda: request.num_computed_tokens > SPOT_CHECKED)
    call_extension(engine)
    engine.drain()
    assert outcomes(engine) == (0, 0, 1)

    # Without a reset, the engine stores its older blocks under a private salt. The long prompt evicts them.
    assert [hit(engine, tokens) for tokens in (prompt(TOKENS), prompt(590, 1), prompt(TOKENS))] == [STORED, 0, STORED]
    assert one_by_one(engine, [prompt(TOKENS)] * 2) == [0, SPOT_CHECKED]
    assert outcomes(engine) == (1, 0, 1)


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("abort", [False, True], ids=["finished", "aborted"])
def test_block_that_takes_several_steps(spot_checking: Start, overlap: bool, abort: bool) -> None:
    engine = spot_checking(overlap=overlap, engine={"max_num_batched_tokens": 10})
    engine.run(prompt(TOKENS))
    engine.clear_vllm_cache()
    request = engine.add(prompt(TOKENS))
    engine.step_until(lambda: request.num_computed_tokens > SPOT_CHECKED)
    if abort:
        engine.core.abort_requests([request.request_id])
    engine.drain()
    assert outcomes(engine) == ((0, 0, 1) if abort else (1, 0, 0))


@pytest.mark.parametrize("overlap", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(("model", "mode"), [("full", "copy"), ("full", "in_place"), ("full+window", "in_place")])
def test_random_traffic_raises_no_alarm(
    spot_checking: Start, node: Node, monkeypatch: pytest.MonkeyPatch, model: str, mode: str, overlap: bool
) -> None:
    """Every hit is spot-checked, amid preemptions, aborts, evictions and failed loads."""
    monkeypatch.setattr(spot_check, "SAMPLE_INTERVAL", 1)
    monkeypatch.setattr(spot_check, "MAX_TOKENS_PER_HIT", BLOCK)
    small = {"num_gpu_blocks_override": 24, "max_model_len": 352, "max_num_batched_tokens": 24}
    engine = spot_checking(MODELS[model], overlap=overlap, engine=small, load_mode=mode)
    one_by_one(engine, prompts(6, 250))

    def lease_or_fail(self: Loader, load: Any, *args: Any, real: Any = Loader._fetch, **kwargs: Any) -> Any:
        return real(self, load, *args, **kwargs) if int(load.job.request) % 7 else raise_unavailable()

    monkeypatch.setattr(Loader, "_fetch", lease_or_fail)
    rng = random.Random(1)
    client, ns, _ = stored_chain(engine)
    for i in range(40):
        request = engine.add(prompt(rng.randrange(33, 250), i % 6) + prompt(rng.randrange(30), i), rng.randrange(1, 60))
        for _ in range(rng.randrange(12)):
            engine.step()
        if i % 5 == 0:
            engine.core.abort_requests([request.request_id])
        if i % 9 == 0:
            client.drop(ns, request.block_hashes[-1:])

    engine.drain()
    spot_checks, mismatches, skipped = outcomes(engine)
    assert spot_checks > mismatches == 0
    assert (spot_checks + skipped) * BLOCK == engine.metric("spot_check_tokens")
    eventually("all leases to end", lambda: lease_count(node) == 0)
