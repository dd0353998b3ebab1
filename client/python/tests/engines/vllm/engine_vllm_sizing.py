"""Tests the warning about a node that is smaller than the engine's KV cache, under vLLM's real scheduler."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from engine_vllm_scheduling import PAGE_BYTES, Start, prompt, start, start_with_tier, vllm_log, weights  # noqa: F401
from engine_vllm_sim import Layer
from launcher import Nodes
from test_session_tracker import CLUSTER

# ruff: noqa: F811

MIB = 1 << 20
SMALL = {"ram": "16MiB"}


def gpu_cache(mebibytes: int, **options: Any) -> dict[str, Any]:
    """Return the options of an engine whose ranks each have that much KV cache, with the default model."""
    return {"num_gpu_blocks_override": mebibytes * MIB // PAGE_BYTES} | options


def warnings(log: pytest.LogCaptureFixture) -> list[tuple[float, float]]:
    """Return the sizes of the node and of the engine in each warning, in MiB."""
    return [(float(a), float(b)) for a, b in re.findall(r"can store (\S+) MiB .* at least (\S+) MiB", log.text)]


@pytest.mark.parametrize(
    ("flags", "warns"),
    [
        ({}, True),
        ({"nvme": "32MiB"}, False),
        ({"bootstrap": "true", **CLUSTER, "nvme": "0"}, False),
    ],
    ids=["RAM", "RAM and disk", "cluster"],
)
def test_small_standalone_node_is_reported_once(
    start: Start, nodes: Nodes, vllm_log: Any, flags: dict[str, str], warns: bool
) -> None:
    engine = start(nodes(**flags | SMALL), engine=gpu_cache(24))
    engine.run(prompt(100))
    engine.run(prompt(100, seed=1))
    assert warnings(vllm_log) == [(16, 24)] * warns


@pytest.mark.parametrize(("kv_heads", "expected"), [(4, [(16, 24)]), (1, [])], ids=["divided", "replicated"])
def test_ranks_count_as_the_node_stores_them(
    start: Start, nodes: Nodes, vllm_log: Any, kv_heads: int, expected: list[Any]
) -> None:
    # With one head, each rank has half of the default model's bytes in a block, and so twice the blocks.
    blocks = gpu_cache(12 if kv_heads == 4 else 24, tensor_parallel_size=2)
    start(nodes(**SMALL), kv_heads=kv_heads, engine=blocks).run(prompt(100))
    assert warnings(vllm_log) == expected


def test_groups_of_a_hybrid_share_one_pool(start: Start, nodes: Nodes, vllm_log: Any) -> None:
    model = (Layer(),) * 3 + (Layer("window", window=64),) * 3
    start(nodes(**SMALL), model, engine=gpu_cache(24)).run(prompt(100))
    assert warnings(vllm_log) == [(16, 24)]


def test_one_of_the_replicas_that_outgrow_the_node_together_warns(start: Start, nodes: Nodes, vllm_log: Any) -> None:
    node = nodes(**SMALL)
    for rank in range(3):
        # vLLM sets the local rank in the process of each replica, and may reset the number of replicas there to 1.
        # The environment variable would have no effect here, because the first engine of a process caches it.
        with mock.patch("vllm.envs.VLLM_DP_RANK_LOCAL", rank):
            start(node, engine=gpu_cache(12)).run(prompt(100))
    assert warnings(vllm_log) == [(16, 24)]


def test_tenant_has_only_its_quota(start: Start, nodes: Nodes, vllm_log: Any, tmp_path: Path) -> None:
    config = tmp_path / "config.yaml"
    config.write_text(json.dumps({"tenants": [{"name": "chat", "ram": "16MiB", "tokens": [{"secret": "chat" * 10}]}]}))
    start(nodes(config=str(config)), token="chat" * 10, engine=gpu_cache(24)).run(prompt(100))
    assert warnings(vllm_log) == [(16, 24)]


def test_node_that_starts_after_the_engine_is_checked(start: Start, nodes: Nodes, vllm_log: Any) -> None:
    node = nodes(**SMALL)
    node.stop()
    engine = start(node, engine=gpu_cache(24))
    assert warnings(vllm_log) == []

    node.start()
    engine.wait_attached()
    engine.run(prompt(100))
    assert warnings(vllm_log) == [(16, 24)]


def test_offloading_tier_warns_too(start_with_tier: Start, nodes: Nodes, vllm_log: Any) -> None:
    start_with_tier(nodes(**SMALL), gpu_cache(24)).run(prompt(100))
    assert warnings(vllm_log) == [(16, 24)]
