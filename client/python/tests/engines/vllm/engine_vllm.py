"""Tests kvtier.vllm in a real vLLM engine on CPU.

The reference is transformers with the same checkpoint, which generates the same tokens in fp32.
"""

from __future__ import annotations

import copy
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import engine_models as models
import numpy as np
import pytest
import torch
from conftest import eventually, local_client
from engine_vllm_child import (
    BLOCK,
    generate,
    parse_report,
    run_child,
    sampling,
    scheduler,
    start_engine,
    step_until_idle,
    transfer_config,
)
from launcher import Node, Nodes

import kvtier
from kvtier.lease import Lease

NEW_TOKENS = 16


SECRETS = {"ours": "a" * 40, "theirs": "b" * 40}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with two tenants. The engine and the default clients use the first."""
    config = tmp_path_factory.mktemp("node") / "config.yaml"
    lines = [f"  - name: {name}\n    tokens: [{{secret: {secret}}}]" for name, secret in SECRETS.items()]
    config.write_text("\n".join(["tenants:", *lines, ""]))
    factory = Nodes()
    previous_token = os.environ.get("KVTIER_TOKEN")
    os.environ["KVTIER_TOKEN"] = SECRETS["ours"]
    yield factory(nvme="512MiB", ram="512MiB", hbm="64MiB", device="host:0", flush_after="50ms", config=str(config))
    factory.close()
    os.environ.pop("KVTIER_TOKEN")
    if previous_token is not None:
        os.environ["KVTIER_TOKEN"] = previous_token


@pytest.fixture(scope="module")
def model() -> Any:
    return models.make("gqa")


def save_checkpoint(directory: Path, model: Any) -> str:
    model.save_pretrained(directory)
    return str(directory)


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory, model: Any) -> str:
    return save_checkpoint(tmp_path_factory.mktemp("gqa"), model)


@pytest.fixture(scope="module")
def llm(node: Node, weights: str) -> Iterator[Any]:
    """An engine that copies pages and has 40 blocks, too few for four 250-token requests."""
    transfer = transfer_config(node.socket, load_mode="copy")
    engine = start_engine(
        weights, node.socket, kv_transfer_config=transfer, num_gpu_blocks_override=40, max_model_len=1088
    )
    yield engine
    engine.llm_engine.engine_core.shutdown()


def connector_scheduler(llm: Any) -> Any:
    """The connector's scheduler side."""
    return scheduler(llm).connector.scheduler


def prompt(tokens: int, seed: int) -> list[int]:
    return models.prompt(tokens, seed=seed)[0].tolist()


def reference_tokens(model: Any, ids: list[int], new: int = NEW_TOKENS) -> list[int]:
    """Return the tokens that transformers generates greedily for a prompt."""
    return models.greedy(model, torch.tensor([ids]), new)[0, len(ids) :].tolist()


def clear_vllm_cache(llm: Any) -> None:
    """Clear vLLM's prefix cache, so that further hits come from kvtier."""
    assert llm.reset_prefix_cache()


def wait_until_stored(llm: Any, node: Node, ids: list[int]) -> None:
    """Wait for the prompt's full blocks, which are committed after vLLM responds."""
    with local_client(node, staging_bytes=1 << 20) as client:
        ns = namespace(llm, client)
        hashes = vllm_hashes(llm, ids)
        eventually(
            "the blocks to be committed", lambda: not hashes or client.lookup(ns, hashes).usable_blocks == len(hashes)
        )


def restart_node(llm: Any, node: Node) -> None:
    """Start the node that was killed, and wait until both sides of the connector have reattached."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    node.start()
    connector_scheduler(llm).link.client.wait_ready(20)
    get_kv_transfer_group().worker.link.client.wait_ready(20)


def config_with(config: Any, **changes: Any) -> Any:
    """Copy vLLM's configuration with overrides given as section__field."""
    result = copy.copy(config)
    for path, value in changes.items():
        section, _, name = path.partition("__")
        inner = copy.copy(getattr(result, section))
        object.__setattr__(inner, name, value)
        object.__setattr__(result, section, inner)
    return result


def namespace(llm: Any, client: kvtier.Client) -> kvtier.Namespace:
    """Register the engine's namespace with client."""
    return client.register(connector_scheduler(llm).link.layout)


def vllm_hashes(llm: Any, ids: list[int]) -> list[bytes]:
    """Compute block hashes with vLLM's own hash function."""
    from vllm.utils.hashing import get_hash_fn_by_name
    from vllm.v1.core import kv_cache_utils

    hash_fn = get_hash_fn_by_name(llm.llm_engine.vllm_config.cache_config.prefix_caching_hash_algo)
    parent = kv_cache_utils.NONE_HASH
    hashes = []
    for start in range(0, len(ids) - BLOCK + 1, BLOCK):
        parent = kv_cache_utils.hash_block_tokens(hash_fn, parent, ids[start : start + BLOCK], None)
        hashes.append(bytes(parent))
    return hashes


@pytest.mark.parametrize("tokens", [1, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK, 100, 333, 1000])
def test_same_tokens_cold_and_warm(llm: Any, node: Node, model: Any, tokens: int) -> None:
    ids = prompt(tokens, seed=tokens)
    want = reference_tokens(model, ids)
    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 0)]
    wait_until_stored(llm, node, ids)
    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, (tokens - 1) // BLOCK * BLOCK)]


def test_queued_request_loads_from_the_hbm_tier(llm: Any, node: Node, model: Any) -> None:
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    ids = prompt(200, seed=4000)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    clear_vllm_cache(llm)

    # Four requests take all of the engine's slots, so the fifth is queued.
    engine, metrics = llm.llm_engine, connector_scheduler(llm).metrics.values
    before = metrics["copied_bytes"], metrics["device_copied_bytes"]
    for i, tokens in enumerate([*(prompt(5, seed) for seed in range(4)), ids]):
        engine.add_request(f"queued{i}", {"prompt_token_ids": tokens}, sampling(NEW_TOKENS, None))
    engine.step()

    client = get_kv_transfer_group().worker.link.client
    ns, hashes = namespace(llm, client), vllm_hashes(llm, ids)

    def is_in_pool() -> bool:
        with client.fetch(ns, hashes, target_tier=kvtier.Tier.HBM, counted=False) as lease:
            return lease.usable_blocks == len(hashes)

    eventually("the prefetch", is_in_pool)
    outputs = {}
    while engine.has_unfinished_requests():
        outputs |= {output.request_id: output for output in engine.step()}
    assert list(outputs["queued4"].outputs[0].token_ids) == reference_tokens(model, ids)
    assert metrics["device_copied_bytes"] - before[1] == metrics["copied_bytes"] - before[0] > 0


def test_concurrent_requests_with_shared_prefixes(llm: Any, node: Node, model: Any) -> None:
    common = prompt(150, seed=5000)
    prompts = [common[:shared] + prompt(60, seed=5001 + i) for i, shared in enumerate((1, 32, 40, 96, 150, 150))]
    want = [reference_tokens(model, ids) for ids in prompts]
    for _ in range(2):
        clear_vllm_cache(llm)
        got = generate(llm, prompts)
        assert [tokens for tokens, _ in got] == want
        for ids in prompts:
            wait_until_stored(llm, node, ids)
    assert [hit for _, hit in got] == [(len(ids) - 1) // BLOCK * BLOCK for ids in prompts]


def test_second_turn_hits_first_answer(llm: Any, node: Node, model: Any) -> None:
    ids = prompt(50, seed=5500)
    clear_vllm_cache(llm)
    ((answer, _),) = generate(llm, [ids], new=80)
    turn = ids + answer + prompt(20, seed=5501)
    wait_until_stored(llm, node, (ids + answer)[:128])
    clear_vllm_cache(llm)
    assert generate(llm, [turn]) == [(reference_tokens(model, turn), 128)]


def test_preemption(llm: Any, model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    prompts = [prompt(250, seed=6000 + i) for i in range(4)]
    want = [reference_tokens(model, ids, 100) for ids in prompts]
    preempted = []
    real = scheduler(llm)._preempt_request

    def record_preemption(*args: Any, **kwargs: Any) -> Any:
        preempted.append(1)
        return real(*args, **kwargs)

    monkeypatch.setattr(scheduler(llm), "_preempt_request", record_preemption)
    for _ in range(2):
        clear_vllm_cache(llm)
        assert [tokens for tokens, _ in generate(llm, prompts, new=100)] == want
    assert preempted, "the test must cause a preemption"


def test_failed_load_is_recomputed(llm: Any, node: Node, model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = prompt(200, seed=7000)
    want = reference_tokens(model, ids)
    clear_vllm_cache(llm)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    clear_vllm_cache(llm)
    failures_before = connector_scheduler(llm).metrics.values["failed_loads"]
    with monkeypatch.context() as patch:
        patch.setattr(Lease, "addresses", lambda lease, part: np.zeros(lease.rows, np.int64))
        assert generate(llm, [ids])[0][0] == want
    assert connector_scheduler(llm).metrics.values["failed_loads"] == failures_before + 1

    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 192)]


def test_damaged_page_changes_the_tokens(llm: Any, node: Node, model: Any) -> None:
    """Negative control: the tests above prove nothing unless a wrong page changes the output."""
    ids = prompt(100, seed=8000)
    want = reference_tokens(model, ids)
    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 0)]

    # Replace the stored pages with their negation.
    wait_until_stored(llm, node, ids)
    with local_client(node) as client:
        ns = namespace(llm, client)
        hashes = vllm_hashes(llm, ids)
        with client.fetch(ns, hashes) as lease:
            pages = [lease.page(row).view(np.float32).copy() for row in range(3)]
        client.drop(ns, hashes)
        eventually("the blocks to be dropped", lambda: client.lookup(ns, hashes).usable_blocks == 0)

        def fill(block: int, part: int, page: np.ndarray) -> None:
            page[:] = (-pages[block]).view(np.uint8)

        client.write(ns, hashes, fill)

    clear_vllm_cache(llm)
    ((got, hit),) = generate(llm, [ids])
    assert hit == 96
    assert got != want


def test_node_killed_and_restarted(llm: Any, node: Node, model: Any) -> None:
    ids = prompt(300, seed=9000)
    other = prompt(300, seed=9001)
    want = reference_tokens(model, ids)
    clear_vllm_cache(llm)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)

    with local_client(node, staging_bytes=1 << 20) as client:
        ns = namespace(llm, client)
        hashes = vllm_hashes(llm, ids)
        client.demote(ns, hashes)
        eventually("pages on disk", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NVME})

    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 288)], "a background fetch must load the prefix from NVMe"
    node.kill()
    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 0)], "the engine works without the node"
    assert generate(llm, [other])[0][0] == reference_tokens(model, other)

    restart_node(llm, node)
    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 288)], "the prefix must load from NVMe after the restart"


def test_node_killed_while_tokens_are_decoded(llm: Any, node: Node, model: Any) -> None:
    ids = prompt(100, seed=9200)
    steps = 0
    tokens = []
    clear_vllm_cache(llm)
    llm.llm_engine.add_request("in-flight", {"prompt_token_ids": ids}, sampling(100, None))
    while llm.llm_engine.has_unfinished_requests():
        steps += 1
        if steps == 30:
            node.kill()
        for out in llm.llm_engine.step():
            tokens = list(out.outputs[0].token_ids)

    assert steps > 30
    assert tokens == reference_tokens(model, ids, 100)
    restart_node(llm, node)


@pytest.mark.parametrize("event", ["the request is aborted", "the node is killed"])
def test_interruption_during_load(
    llm: Any, node: Node, model: Any, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    ids = prompt(200, seed=9300 + len(event))
    want = reference_tokens(model, ids)
    clear_vllm_cache(llm)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    clear_vllm_cache(llm)

    # Pause the load just before its copy, and interrupt it there.
    loader = get_kv_transfer_group().worker._loader
    started = threading.Event()
    resume = threading.Event()
    real_copy = loader._locate_pages

    def paused_copy(*args: Any) -> Any:
        started.set()
        assert resume.wait(60)
        return real_copy(*args)

    monkeypatch.setattr(loader, "_locate_pages", paused_copy)
    request_id = llm.llm_engine.add_request("loads", {"prompt_token_ids": ids}, sampling(NEW_TOKENS, None))
    tokens = []
    while not started.is_set():
        assert llm.llm_engine.has_unfinished_requests(), "the request should be waiting for its load"
        llm.llm_engine.step()

    if event == "the node is killed":
        node.kill()
    else:
        llm.llm_engine.abort_request([request_id or "loads"])

    resume.set()
    while llm.llm_engine.has_unfinished_requests():
        for out in llm.llm_engine.step():
            tokens = list(out.outputs[0].token_ids)

    step_until_idle(llm)
    monkeypatch.undo()
    if event == "the node is killed":
        assert tokens == want
        restart_node(llm, node)

    assert not connector_scheduler(llm)._loads, "all leases are released"
    clear_vllm_cache(llm)
    assert generate(llm, [ids])[0][0] == want


def test_new_weights_in_a_running_engine(llm: Any, node: Node, model: Any) -> None:
    """Simulates a weight update between pause(clear_cache) and resume."""
    core = llm.llm_engine.engine_core.engine_core
    ids = prompt(100, seed=9400)
    want = reference_tokens(model, ids)
    clear_vllm_cache(llm)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 96)], "the prompt must hit before the update"

    try:
        core.pause_scheduler(mode="abort", clear_cache=True)
        llm.apply_model(negate_one_weight)
        core.resume_scheduler()
        ((new_tokens, hit),) = generate(llm, [ids])
        assert hit == 0
        assert new_tokens != want

        def hits() -> bool:
            clear_vllm_cache(llm)
            return generate(llm, [ids]) == [(new_tokens, 96)]

        eventually("a hit with the new weights", hits)
    finally:
        llm.apply_model(negate_one_weight)
    clear_vllm_cache(llm)
    assert generate(llm, [ids]) == [(want, 96)], "the old weights still hit their own pages"


def negate_one_weight(model: Any) -> None:
    with torch.no_grad():
        model.model.layers[0].input_layernorm.weight.neg_()


def test_second_engine_hits_and_leaks_no_lease_when_killed(llm: Any, node: Node, model: Any, weights: str) -> None:
    """The second engine reads in place, also runs a 4,096-token prompt, and is killed while it holds leased pages."""
    ids = prompt(200, seed=9500)
    long_prompt = prompt(4096, seed=9501)
    clear_vllm_cache(llm)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    child = run_child(
        weights,
        node.socket,
        [ids, long_prompt],
        max_model_len=4200,
        max_num_batched_tokens=1024,
        kill_during_last_load=True,
    )
    first_round, second_round = parse_report(child, "RESULT")
    want = reference_tokens(model, long_prompt)
    assert first_round == [[reference_tokens(model, ids), 192], [want, 0]]
    assert second_round[1] == [want, 4096 - BLOCK]
    assert child.returncode == -signal.SIGKILL
    assert "LEASE " in child.stdout, child.stderr[-3000:]

    with local_client(node, staging_bytes=1 << 20) as client:
        ns = namespace(llm, client)
        hashes = vllm_hashes(llm, ids)
        client.drop(ns, hashes)  # deferred until the lease ends
        eventually("the dead engine's lease to end", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NONE})


def test_different_salt_misses(llm: Any, node: Node, model: Any) -> None:
    ids = prompt(100, seed=9560)
    want = reference_tokens(model, ids)
    clear_vllm_cache(llm)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    clear_vllm_cache(llm)
    (out,) = llm.generate(
        [{"prompt_token_ids": ids, "cache_salt": "other"}], sampling(NEW_TOKENS, None), use_tqdm=False
    )
    assert (list(out.outputs[0].token_ids), out.num_cached_tokens or 0) == (want, 0)
    assert generate(llm, [ids]) == [(want, 96)]
