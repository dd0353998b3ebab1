"""Tests which engines and workers share a cache, under vLLM's real scheduler."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest
from conftest import eventually
from engine_vllm_scheduling import Start, node, prompt, start, vllm_log, weights  # noqa: F401
from engine_vllm_sim import SimulatedEngine, SimulatedWorker, transfer_config
from launcher import Node, Nodes
from test_session_tracker import CLUSTER, start_two_nodes
from vllm.utils.argparse_utils import FlexibleArgumentParser

# ruff: noqa: F811

TWO_RANKS = {"tensor_parallel_size": 2}


@pytest.fixture
def second_rank(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The settings in which rank 1 differs, as if it ran on another server."""
    settings: dict[str, str] = {}

    class Worker(SimulatedWorker):
        def __init__(self, config: Any, rank: int, *args: Any) -> None:
            super().__init__(config, rank, *args)
            self.config.kv_transfer_config = copy.deepcopy(config.kv_transfer_config)
            self.config.kv_transfer_config.kv_connector_extra_config.update(settings if rank else {})

    monkeypatch.setattr(SimulatedEngine, "worker_class", Worker)
    return settings


@pytest.mark.parametrize(
    ("flags", "split"),
    [({}, "tensor_parallel_size"), ({"bootstrap": "true", **CLUSTER}, "pipeline_parallel_size")],
    ids=["standalone", "two clusters"],
)
def test_separate_nodes_are_reported_at_startup(
    start: Start, nodes: Nodes, second_rank: dict[str, str], vllm_log: Any, flags: dict[str, str], split: str
) -> None:
    second_rank["kvtier.endpoint"] = f"unix://{nodes(**flags).socket}"
    engine = start(nodes(**flags), engine={split: 2})
    assert "are not in one cluster" in vllm_log.text
    assert engine.run(prompt(100)) == [0]
    warnings = {record for record in vllm_log.records if "do not share one cache" in record.getMessage()}
    assert (engine.metric("attached"), len(warnings)) == (0, 1)


@pytest.mark.parametrize(("key", "cause"), [("salt", "different salts"), ("token", "different tenants")])
def test_different_settings_are_reported(
    start: Start, tenant_node: Node, second_rank: dict[str, str], vllm_log: Any, key: str, cause: str
) -> None:
    second_rank[f"kvtier.{key}"] = "batch" * 10
    assert start(tenant_node, engine=TWO_RANKS).metric("attached") == 0
    assert cause in vllm_log.text


def test_engine_attaches_once_all_nodes_of_its_cluster_run(
    start: Start, nodes: Nodes, second_rank: dict[str, str], vllm_log: Any
) -> None:
    first, second = start_two_nodes(nodes)
    late = second.directory / "late.sock"
    second_rank["kvtier.endpoint"] = f"unix://{late}"
    engine = start(first, engine=TWO_RANKS)
    assert engine.metric("attached") == 0
    assert "not all of them have reached a node" in vllm_log.text

    late.symlink_to(second.socket)
    engine.wait_attached()
    eventually("a hit", lambda: engine.run(prompt(100)) == [96])
    assert engine.metric("attached") == 1
    assert "one cluster" not in vllm_log.text


def test_dotted_salt_separates_engines(start: Start, node: Node) -> None:
    parser = FlexibleArgumentParser()
    parser.add_argument("--extra", type=json.loads)
    hits = []
    for salt in "aba":
        transfer = transfer_config(node.socket, staging_bytes=1 << 20, load_mode="copy")
        transfer["kv_connector_extra_config"] |= parser.parse_args([f"--extra.kvtier.salt={salt}"]).extra
        hits += start(node, engine={"kv_transfer_config": transfer}).run(prompt(100))
    assert hits == [0, 0, 96]
