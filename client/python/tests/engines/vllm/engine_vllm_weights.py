"""Tests that pages follow the weights that computed them, under vLLM's engine core with simulated workers.

The tests call only the core's methods that the HTTP server calls. An engine that loads a page of other
weights raises WrongPageError.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import transformers as hf
from conftest import eventually, query_errors
from engine_vllm_child import transfer_config
from engine_vllm_parallel import CBOR, tp
from engine_vllm_scheduling import Start, node, pause_calls, prompt, start, start_with_tier, vllm_log  # noqa: F401
from engine_vllm_sim import MAX_ADAPTERS, SimulatedEngine, SimulatedWorker
from launcher import Node
from safetensors.torch import save_file
from vllm.lora.request import LoRARequest
from vllm.model_executor.model_loader import DefaultModelLoader

from kvtier._integration import weights as digests
from kvtier._integration.loader import Loader
from kvtier.vllm import loaded, plugin
from kvtier.vllm.salts import HashSalts
from kvtier.vllm.saves import SavePlanner
from kvtier.vllm.weights import WeightTracker

# ruff: noqa: F811

Action = Callable[[SimulatedEngine], object]


def write_checkpoint(directory: Path, contents: str) -> str:
    hf.LlamaConfig(architectures=["LlamaForCausalLM"], num_hidden_layers=4).save_pretrained(directory)
    (directory / "model.bin").write_text(contents)
    return str(directory)


@pytest.fixture
def weights(tmp_path: Path) -> str:
    return write_checkpoint(tmp_path / "model", "original")


@pytest.fixture(params=["start", "start_with_tier"], ids=["connector", "tier"])
def start_any(request: pytest.FixtureRequest) -> Start:
    return request.getfixturevalue(request.param)


def hit(engine: SimulatedEngine, tokens: list[int], lora: Any = None) -> int:
    """Run a prompt without any reset, and return its cached tokens."""
    request = engine.add(tokens, 1, lora_request=lora)
    engine.drain()
    return engine.first_computed[request.request_id]


def mixing(engine: SimulatedEngine) -> SimulatedEngine:
    """Let an engine compute on its own older blocks, as a real one does."""
    for worker in engine.workers:
        worker.mixes = True
    return engine


# Ways to change the weights.


def reload_weights(engine: SimulatedEngine) -> None:
    directory = Path(engine.core.vllm_config.model_config.model).with_name("next")
    engine.core.collective_rpc("reload_weights", kwargs={"weights_path": write_checkpoint(directory, "next")})


def transfer_weights(engine: SimulatedEngine, weight: int = 7) -> None:
    """The engine keeps running between the calls."""
    for method, *args in (("start_weight_update",), ("update_weights", {"weight": weight}), ("finish_weight_update",)):
        engine.core.collective_rpc(method, args=tuple(args))
        engine.step()


def call_extension(engine: SimulatedEngine) -> None:
    engine.core.collective_rpc(lambda worker: worker.model.weight.add_(1))


def write_unobserved(engine: SimulatedEngine) -> None:
    """As a trainer in the same process, or a thread of an extension, does. It affects only the last rank."""
    engine.workers[-1].model.weight.add_(1)


def then(*actions: Action) -> Action:
    return lambda engine: [action(engine) for action in actions]


def reset(engine: SimulatedEngine) -> None:
    engine.clear_vllm_cache()


def pause(engine: SimulatedEngine) -> None:
    engine.core.pause_scheduler("keep", clear_cache=False)


def resume(engine: SimulatedEngine) -> None:
    engine.core.resume_scheduler()


CHANGES = {
    "reload": reload_weights,
    "transfer": transfer_weights,
    "extension": call_extension,
    "unobserved, failed reset": then(write_unobserved, lambda engine: engine.core.reset_prefix_cache()),
    "unobserved, resume": then(pause, write_unobserved, resume),
    "unobserved, wake-up": then(write_unobserved, lambda engine: engine.core.wake_up(["scheduling"])),
}


@pytest.mark.parametrize("change", CHANGES)
def test_change_under_load_gives_no_other_engine_a_page(start_any: Start, node: Node, change: str) -> None:
    engine = mixing(start_any(node, engine={"max_num_seqs": 1}))
    running = engine.add(prompt(100), new=100)
    engine.step_until(lambda: running.num_output_tokens)  # or the next could overtake it during its lookup
    queued = engine.add(prompt(100, seed=1))
    engine.step_until(lambda: running.num_output_tokens > 2)
    CHANGES[change](engine)
    engine.drain()
    hit(engine, prompt(100, seed=2))
    reset(engine)
    hit(engine, prompt(100, seed=3))

    other = start_any(node)
    prompts = list(running.all_token_ids), list(queued.all_token_ids), prompt(100, seed=2), prompt(100, seed=3)
    assert [hit(other, tokens) for tokens in prompts] == [96, 0, 0, 0]


def test_failed_step_leaves_no_request_with_its_old_salt(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = mixing(start(node))
    running = engine.add(prompt(100), new=100)
    engine.step_until(lambda: running.num_output_tokens > 2)
    call_extension(engine)
    with monkeypatch.context() as patch:
        patch.setattr(SavePlanner, "change_salt", mock.Mock(side_effect=RuntimeError("injected")))
        engine.step()
    engine.drain()
    assert hit(start(node), list(running.all_token_ids)) == 96


def test_replicas_share_again_only_after_their_reset(start: Start, node: Node, weights: str) -> None:
    first, second, third = (mixing(start(node, engine=tp(2) | CBOR)) for _ in range(3))
    hit(first, prompt(100))
    assert not query_errors(node, weights)
    for engine, weight in ((first, 7), (second, 7), (third, 8)):
        transfer_weights(engine, weight)

    # This builds on blocks of the original weights.
    assert hit(first, prompt(200)) == 96
    first.connector_scheduler.take_stats()
    assert first.metric("private") == 1
    eventually("the node to say why", lambda: "reset its prefix cache" in node.status())
    eventually("token queries to fail", lambda: "updated its weights" in query_errors(node, weights))

    assert [engine.run(prompt(200)) for engine in (second, first, third)] == [[0], [192], [0]]
    first.connector_scheduler.take_stats()
    assert first.metric("private") == 0
    eventually("the warning to end", lambda: "shares no pages" not in node.status())

    first.core.collective_rpc("reload_weights")
    first.workers[0].mixes = first.workers[1].mixes = False
    assert first.run(prompt(200)) == [96], "the original weights have their pages back"


def test_returning_weights_do_not_share_a_mixed_cache(start: Start, node: Node) -> None:
    engine = mixing(start(node))
    transfer_weights(engine)
    hit(engine, prompt(100))
    engine.core.collective_rpc("reload_weights")
    assert hit(engine, prompt(200)) == 96
    assert hit(start(node), prompt(200)) == 0


def test_request_that_loads_during_a_change_saves_nothing(start: Start, node: Node) -> None:
    engine = mixing(start(node))
    engine.run(prompt(100))
    reset(engine)
    with pause_calls(Loader, "_run") as loading:
        engine.add(prompt(200))
        engine.step_until(loading.is_set)
        call_extension(engine)
        assert not engine.core.reset_prefix_cache(reset_connector=True)
    engine.drain()
    assert engine.metric("saved_bytes") == 3 * 3 * 4096


@pytest.mark.parametrize("mode", ["copy", "in_place"])
def test_loaded_prefix_does_not_survive_a_reset(start: Start, node: Node, mode: str) -> None:
    """A request that has mapped its prefix, and has not run yet, holds none of vLLM's own blocks."""
    engine, replica = mixing(start(node, load_mode=mode)), start(node)
    hit(replica, prompt(100))
    engine.add(prompt(200))
    engine.step_until(lambda: engine.metric("loads"))
    pause(engine)
    call_extension(engine)
    was_reset = engine.core.reset_prefix_cache()
    resume(engine)
    hit(engine, prompt(300))
    hit(engine, prompt(400))

    call_extension(replica)
    assert replica.run(prompt(100)) + replica.run(prompt(400)) == [0, 96]
    assert not was_reset
    assert engine.run(prompt(400)) == [384]


@pytest.mark.parametrize("action", ["sleep", "update"])
def test_queued_saves_are_cancelled(start: Start, node: Node, action: str) -> None:
    """An abort leaves a save for the next step. By then, its blocks are gone or may be of other weights."""
    engine = start(node)
    request = engine.add(prompt(20), new=100)
    engine.step_until(lambda: request.num_output_tokens == 80)
    engine.core.abort_requests([request.request_id])
    if action == "sleep":
        engine.core.sleep(1)
        for cache in engine.workers[0].caches.values():
            cache.zero_()
        engine.core.wake_up()
    else:
        then(write_unobserved, resume)(engine)
    hit(engine, prompt(10, seed=1))
    assert hit(start(node), list(request.all_token_ids)) == 0


def sleep_in_parts(engine: SimulatedEngine) -> None:
    """Sleep at level 2 and restore the weights, while a request waits and the engine steps."""
    engine.core.sleep(2)
    engine.add(prompt(10, seed=9))
    for wake in (["weights"], ["kv_cache"]):
        engine.step()
        engine.core.wake_up(wake)
        engine.core.collective_rpc("reload_weights")


UNCHANGED = {
    "reset": reset,
    "connector reset": lambda engine: engine.core.reset_prefix_cache(True, True),
    "pause": then(lambda engine: engine.core.pause_scheduler(), resume),
    "sleep": then(lambda engine: engine.core.sleep(1), SimulatedEngine.step, lambda engine: engine.core.wake_up()),
    "deep sleep": sleep_in_parts,
    "same weights": then(lambda engine: engine.core.collective_rpc("reload_weights"), reset),
}


def test_hits_continue_with_unchanged_weights(start_any: Start, node: Node, weights: str) -> None:
    other, engine = start_any(node), start_any(node)
    for seed, (name, action) in enumerate(UNCHANGED.items()):
        hit(other, prompt(100, seed))
        reads = engine.workers[0].reads
        action(engine)
        assert hit(engine, prompt(200, seed)) == 96, name
        assert hit(other, prompt(200, seed)) == 192, name
        assert engine.workers[0].reads == reads + 1, "one digest, however many calls"
    assert "updated its weights" not in query_errors(node, weights)


def test_deep_sleep_without_a_reload_shares_nothing_with_the_checkpoint(start: Start, node: Node) -> None:
    engine = start(node)
    engine.run(prompt(100))
    engine.core.sleep(2)
    engine.core.wake_up()
    assert hit(engine, prompt(200)) == 0


def test_sleeping_weights_are_not_read_after_an_early_resume(start: Start, node: Node) -> None:
    engine = start(node)
    engine.run(prompt(100))
    engine.core.sleep(1)
    engine.core.wake_up(["kv_cache"])
    resume(engine)
    assert hit(engine, prompt(100)) == 0


@pytest.mark.parametrize("is_nested", [False, True])
def test_another_connector_keeps_an_updated_engine_private(start: Start, node: Node, is_nested: bool) -> None:
    """Its blocks survive a reset, and the engine builds on them."""
    other = {"kv_connector": "DecodeBenchConnector", "kv_role": "kv_both"}
    multi = transfer_config("") | {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
    multi["kv_connector_extra_config"] = {"connectors": [transfer_config(node.socket, load_mode="copy"), other]}
    outer = multi | {"kv_connector_extra_config": {"connectors": [multi]}}
    engine = start(node, engine={"kv_transfer_config": outer if is_nested else multi})
    first = engine.scheduler.connector._connectors[0]
    tracker = (first._connectors[0] if is_nested else first).scheduler._weights
    request = engine.add(prompt(10))
    for action, is_private in ((reset, False), (then(call_extension, reset), True), (reset, True)):
        engine.core.abort_requests([request.request_id])
        action(engine)
        tracker.identify(request)
        assert tracker.is_private == is_private


def test_engine_without_a_digest_is_private_after_a_reset(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, vllm_log: Any
) -> None:
    class PackingLinearMethod:
        pass

    def get_model(worker: SimulatedWorker) -> torch.nn.Module:
        worker.model.quant_method = PackingLinearMethod()
        return worker.model

    start(node).run(prompt(100), prompt(100, seed=1))
    monkeypatch.setattr(SimulatedWorker, "get_model", get_model)
    engine = start(node)
    assert "outside its parameters" in vllm_log.text
    assert hit(engine, prompt(100)) == 96
    assert engine.run(prompt(100, seed=1)) == [0]


@pytest.mark.parametrize("setup", ["rebalancing", "data-parallel experts", "offloaded layers"])
def test_engine_whose_parameters_move_is_private_after_a_reset(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, setup: str
) -> None:
    """vLLM runs these setups only on GPUs, so only the connector sees them in the configuration."""
    start(node).run(prompt(100), prompt(100, seed=1))
    track = WeightTracker.__init__

    def track_setup(tracker: WeightTracker, config: Any, **kwargs: Any) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(config.parallel_config, "enable_eplb", setup == "rebalancing")
            patch.setattr(config.offload_config.prefetch, "offload_group_size", 2 * (setup == "offloaded layers"))
            patch.setattr(config.parallel_config, "data_parallel_size", 2)
            patch.setattr(type(config.model_config), "is_moe", setup == "data-parallel experts")
            track(tracker, config, **kwargs)

    monkeypatch.setattr(WeightTracker, "__init__", track_setup)
    engine = start(node)
    assert hit(engine, prompt(100)) == 96
    assert engine.run(prompt(100, seed=1)) == [0]


# Startup.


def move_link(model: Path) -> None:
    (model.parent / "new").symlink_to("older")
    os.replace(model.parent / "new", model)


@pytest.mark.parametrize("swap", [move_link, lambda model: (model / "model.bin").write_text("older")])
def test_checkpoint_that_changes_during_startup(
    start_any: Start, node: Node, tmp_path: Path, vllm_log: Any, swap: Callable[[Path], object]
) -> None:
    write_checkpoint(tmp_path / "older", "older")
    current = tmp_path / "current"
    current.symlink_to(write_checkpoint(tmp_path / "newer", "newer"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimulatedWorker, "determine_available_memory", lambda _: [swap(current), 1 << 30][1])
        engine = start_any(node, engine={"model": str(current)})
    assert f"shares no pages with others, because {current} changed" in vllm_log.text
    eventually("the node to say why", lambda: f"{current} changed while" in node.status())

    other = start_any(node, engine={"model": str(current)})
    assert engine.run(prompt(100)) + other.run(prompt(200)) == [0, 0]
    assert hit(start_any(node, engine={"model": str(current)}), prompt(200)) == 192


def test_engine_without_the_plugin_shares_nothing(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, vllm_log: Any
) -> None:
    start(node).run(prompt(100))
    for module, name in ((plugin, "engine_core"), (loaded, "before_load")):
        with monkeypatch.context() as patch:
            patch.setattr(module, name, lambda _: None)
            engine = start(node)
        assert engine.run(prompt(100)) == [0]
    assert vllm_log.text.count("VLLM_PLUGINS") == 2


def test_source_of_another_loader_is_part_of_the_identity(
    start_any: Start, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def first_hit(uri: str, contents: int) -> int:
        monkeypatch.setattr(SimulatedWorker, "reload_weights", lambda worker: worker.model.weight.fill_(contents))
        options = {"load_format": "tensorizer", "model_loader_extra_config": {"tensorizer_uri": uri}}
        return hit(start_any(node, engine=options), prompt(100))

    sources = ("s3://models/legal", 1), ("s3://models/medical", 1), ("s3://models/legal", 2), ("s3://models/legal", 1)
    assert [first_hit(*source) for source in sources] == [0, 0, 0, 96]


# For each source, vLLM's options and the attributes by which a model directs the default loader.
UNSAMPLED_SOURCES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "bucket": ({"model_weights": "s3://models/legal", "load_format": "runai_streamer"}, {}),
    "pattern": ({"load_format": "sharded_state", "model_loader_extra_config": {"pattern": "tp/{rank}-{part}"}}, {}),
    "second checkpoint": ({}, {"secondary_weights": [DefaultModelLoader.Source("org/text-model", None)]}),
    "subdirectory": ({}, {"allow_patterns_overrides": ["transformer/*.safetensors"]}),
}


@pytest.mark.parametrize("source", UNSAMPLED_SOURCES)
def test_weights_that_no_sample_covers_are_identified_by_their_digest(
    start: Start, node: Node, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    options, attributes = UNSAMPLED_SOURCES[source]

    def first_hit(contents: int) -> int:
        def load(worker: SimulatedWorker) -> None:
            worker.model.weight.fill_(contents)
            vars(worker.model).update(attributes)

        monkeypatch.setattr(SimulatedWorker, "reload_weights", load)
        return hit(start(node, engine=options), prompt(100))

    assert [first_hit(contents) for contents in (1, 2, 1)] == [0, 0, 96]


def test_bucket_with_a_revision_is_shared_between_parallel_sizes(start: Start, node: Node) -> None:
    options = UNSAMPLED_SOURCES["bucket"][0] | {"revision": "v1"}
    assert [hit(start(node, kv_heads=2, engine=options | tp(size)), prompt(100)) for size in (1, 2)] == [0, 96]


def test_loaders_that_choose_different_files_share_nothing(start: Start, node: Node, weights: str) -> None:
    """The default loader prefers Mistral's files, which fine-tuning with transformers leaves as they were."""
    save_file({"weight": torch.zeros(1)}, Path(weights, "consolidated.safetensors"))
    loaders = "auto", "hf", "safetensors"
    assert [hit(start(node, engine={"load_format": name}), prompt(100)) for name in loaders] == [0, 0, 96]


# Adapters.


def adapter(directory: Path, contents: str, number: int = 1, **fields: Any) -> LoRARequest:
    directory.mkdir(exist_ok=True)
    (directory / "adapter_model.bin").write_text(contents)
    return LoRARequest(f"adapter{number}", number, str(directory), **fields)


@pytest.mark.parametrize("how", ["new path", "same path", "unloaded", "by a request"])
def test_replaced_adapter_gives_no_other_engine_a_page(start_any: Start, node: Node, tmp_path: Path, how: str) -> None:
    old = adapter(tmp_path / "v1", "old")
    engine = mixing(start_any(node, engine={"max_num_seqs": 2 if how == "by a request" else 1}))
    running = engine.add(prompt(100), 100, lora_request=old)
    engine.step_until(lambda: running.num_output_tokens > 2)

    new = adapter(tmp_path / ("v2" if how == "new path" else "v1"), "new", load_inplace=True)
    queued = engine.add(prompt(100, seed=1), lora_request=new if how == "by a request" else old)
    if how == "unloaded":
        engine.core.remove_lora(1)
    elif how != "by a request":
        engine.core.add_lora(new)
    engine.drain()

    for contents, want in (("new", [0, 0]), ("old", [96, 0])):
        other, lora = start_any(node), adapter(tmp_path / "v1", contents)
        assert [hit(other, list(request.all_token_ids), lora) for request in (running, queued)] == want


def test_adapter_is_identified_again_after_its_eviction(start_any: Start, node: Node, tmp_path: Path) -> None:
    engine, lora = mixing(start_any(node)), adapter(tmp_path / "a", "old")
    hit(engine, prompt(100), lora)
    for seed, contents in enumerate(("old", "new"), start=1):
        for number in range(2, 2 + MAX_ADAPTERS):
            hit(engine, prompt(10), adapter(tmp_path / str(number), "other", number))
        hit(engine, prompt(100, seed), adapter(tmp_path / "a", contents))

    other = start_any(node)
    assert [hit(other, prompt(100, seed), adapter(tmp_path / "a", "old")) for seed in range(3)] == [96, 96, 0]


def test_second_adapter_of_one_name_makes_a_running_request_private(start: Start, node: Node, tmp_path: Path) -> None:
    """vLLM's hashes do not tell the two apart, so each could find the other's blocks in vLLM's own cache."""
    engine, first = mixing(start(node)), adapter(tmp_path / "a", "old")
    engine.core.add_lora(first)
    adapter(tmp_path / "a", "new")
    second = LoRARequest(first.lora_name, 2, first.lora_path)
    engine.core.add_lora(second)
    running = engine.add(prompt(100), 100, lora_request=first)
    engine.step_until(lambda: running.num_output_tokens > 2)
    hit(engine, prompt(100, seed=1), second)
    assert hit(start(node), list(running.all_token_ids), adapter(tmp_path / "a", "old")) == 96


def test_steps_compute_salts_only_after_a_change(
    start: Start, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, lora = mixing(start(node)), adapter(tmp_path / "a", "old")
    running = [engine.add(prompt(40, seed), 400, lora_request=lora if seed % 2 else None) for seed in range(4)]
    engine.step_until(lambda: all(request.num_output_tokens > 2 for request in running))
    for_request = mock.create_autospec(HashSalts.for_request, side_effect=HashSalts.for_request)
    monkeypatch.setattr(HashSalts, "for_request", for_request)

    def recomputed() -> int:
        """Run some steps, and return how many of the running requests had their salts computed."""
        for_request.reset_mock()
        for _ in range(4):
            engine.step()
        return len({call.args[1] for call in for_request.call_args_list}.intersection(running))

    assert recomputed() == 0
    engine.add(prompt(40, seed=9), 2, lora_request=lora)
    assert recomputed() == 0

    changes: list[Action] = [
        lambda engine: engine.add(prompt(40), 2, lora_request=adapter(tmp_path / "b", "other", 2)),
        lambda engine: engine.core.reset_encoder_cache(),
        call_extension,
    ]
    for change in changes:
        change(engine)
        assert [recomputed(), recomputed()] == [len(running), 0]
    engine.core.abort_requests([request.request_id for request in running])
    engine.drain()
    assert not engine.connector_scheduler._weights._settled


def test_waiting_requests_do_not_evict_a_running_adapter(start: Start, node: Node, tmp_path: Path) -> None:
    """vLLM would read its files again, which may have changed or gone."""
    engine, other = start(node), start(node)
    running = engine.add(prompt(100), 400, lora_request=adapter(tmp_path / "a", "old"))
    engine.step_until(lambda: running.num_output_tokens)
    adapter(tmp_path / "a", "new")

    loras = [adapter(tmp_path / str(number), "other", number) for number in range(2, 2 + MAX_ADAPTERS)]
    for lora in loras:
        hit(other, prompt(100), lora)
    with pause_calls(Loader, "_run") as loading:
        waiting = [engine.add(prompt(100), lora_request=lora) for lora in loras]
        engine.step_until(loading.is_set)
        engine.core.abort_requests([request.request_id for request in (running, *waiting)])
    engine.drain()


def test_adapter_that_arrives_after_startup_is_shared(start: Start, node: Node, tmp_path: Path) -> None:
    first, second = (mixing(start(node, kv_heads=2, engine=tp(size))) for size in (1, 2))
    lora = adapter(tmp_path / "a", "old")
    first.core.add_lora(lora)
    assert [hit(engine, prompt(100), lora) for engine in (first, second)] == [0, 96]

    # The files no longer matter once the adapter is loaded.
    replaced = adapter(tmp_path / "a", "new", load_inplace=True)
    assert [hit(engine, prompt(100, seed=1), lora) for engine in (first, second)] == [0, 96]

    for engine in (first, second):
        engine.core.add_lora(replaced)
        reset(engine)
    assert [hit(engine, prompt(100), lora) for engine in (first, second)] == [0, 96]


# The digest.


@pytest.mark.parametrize("on_device", [False, True])
def test_digest_covers_every_byte_and_its_position(monkeypatch: pytest.MonkeyPatch, on_device: bool) -> None:
    monkeypatch.setattr(digests, "_CHUNK_BYTES", 1 << 16)
    monkeypatch.setattr(digests, "_MAX_PENDING_SUMS", 2)
    if on_device:  # run the GPU's arithmetic
        monkeypatch.setattr(torch.Tensor, "is_cpu", False)
    original = torch.randn(3, 40_001, generator=torch.Generator().manual_seed(0))

    variants = [original, original.flip(0), original.roll(8192), original.roll(2), original.reshape(-1), -original]
    for indexes in ([0], [1], [8191], [40_000], [120_002], [1, 3], [1, 8193]):
        variants.append(original.clone())
        variants[-1].view(-1)[indexes] *= -1
    found = [digests.tensor_digest([("weight", variant)]) for variant in variants]
    assert len(set(found)) == len(found)
    assert digests.tensor_digest([("weight", original.t().contiguous().t())]) == found[0]


def test_digest_covers_scales_but_no_scratch_space() -> None:
    layer = torch.nn.Linear(2, 2)
    layer.register_buffer("_k_scale", torch.ones(()), persistent=False)
    layer.register_buffer("running_mean", torch.ones(2))
    layer.register_buffer("workspace", torch.ones(2), persistent=False)
    layer.input_scale, layer.lora_a_stacked = torch.ones(1), torch.ones(2)
    names = {name.lstrip(".") for name, _ in digests.model_tensors(layer)}
    assert names == {"weight", "bias", "_k_scale", "running_mean", "input_scale"}
