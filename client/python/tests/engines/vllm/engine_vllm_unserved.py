"""Tests that the connector neither waits nor reads for a request that it will not serve."""

from __future__ import annotations

import re
import urllib.request
from typing import Any

import pytest
from conftest import eventually
from engine_vllm_admission import HIT, PROMPTS, SETTINGS, record, start_with_hits
from engine_vllm_child import transfer_config
from engine_vllm_stepped import Rig, SteppedEngine, rig, text
from engine_vllm_usage import IdleWorker
from launcher import Node, Nodes
from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import connector as nixl
from vllm.v1.request import Request, RequestStatus

from kvtier.vllm.handover import Handover

__all__ = ["rig"]

NIXL_TRANSFER = {
    "remote_engine_id": "prefill",
    "remote_request_id": "0",
    "remote_block_ids": [list(range(1, 12))],
    "remote_host": "localhost",
    "remote_port": 1,
    "remote_num_tokens": HIT,
    "tp_size": 1,
}


@pytest.fixture
def node(nodes: Nodes) -> Node:
    return nodes(nvme="256MiB", http_listen="127.0.0.1:0")


def pinned_bytes(node: Node) -> float:
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics") as response:
        match = re.search(r"^kvtier_tier_leased_bytes (\S+)$", response.read().decode(), re.MULTILINE)
    assert match is not None
    return float(match[1])


def handover_to(engine: SteppedEngine, node: str = "") -> dict[str, Any]:
    """Return a handover of HIT tokens, by default from the engine's own node."""
    link = engine.connector_scheduler.link
    return Handover(node or link.client.node.hex(), link.fingerprint(), 10).to_params()


class BesideNixl(SteppedEngine):
    """An engine whose connectors are NIXL's and kvtier's, in any order. NIXL's transfers never end."""

    @property
    def connector_scheduler(self) -> Any:
        return next(child.scheduler for child in self.scheduler.connector._connectors if hasattr(child, "scheduler"))


def start_beside_nixl(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, order: str) -> SteppedEngine:
    monkeypatch.setattr(nixl, "NixlPullConnectorWorker", IdleWorker)
    monkeypatch.setattr("engine_vllm_stepped.SteppedEngine", BesideNixl)
    ours = transfer_config(node.socket, load_mode="copy", staging_bytes=1 << 20, **SETTINGS)
    configs = {"kvtier": ours, "nixl": {"kv_connector": "NixlConnector", "kv_role": "kv_both"}}
    multi = ours | {"kv_connector": "MultiConnector", "kv_connector_module_path": None}
    multi["kv_connector_extra_config"] = {"connectors": [configs[name] for name in order.split()]}
    return rig.start(node, kv_transfer_config=multi, max_num_seqs=1)


@pytest.mark.parametrize("flag", ["do_remote_prefill", "do_remote_decode"])
def test_lost_handover_does_not_delay_nixl(rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, flag: str) -> None:
    engine = start_beside_nixl(rig, node, monkeypatch, "nixl kvtier")
    request = engine.send(PROMPTS[0], params=NIXL_TRANSFER | handover_to(engine) | {flag: True})
    engine.step()
    assert request.status == RequestStatus.WAITING_FOR_REMOTE_KVS
    assert engine.metric("failed_handovers") == 0


@pytest.mark.parametrize(
    ("order", "transfer", "is_read"),
    [("nixl kvtier", NIXL_TRANSFER, False), ("nixl kvtier", {}, True), ("kvtier nixl", NIXL_TRANSFER, True)],
)
def test_prompt_that_nixl_delivers_is_not_read(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, order: str, transfer: dict[str, Any], is_read: bool
) -> None:
    start_with_hits(rig, node)
    engine = start_beside_nixl(rig, node, monkeypatch, order)
    prefetches = record(monkeypatch, "prefetch")
    engine.send(text(5), 20)
    request = engine.send(PROMPTS[0], params=transfer | handover_to(engine) | {"do_remote_prefill": True})
    engine.step_until(lambda: request.status != RequestStatus.WAITING)
    assert request.status == RequestStatus.WAITING_FOR_REMOTE_KVS
    assert (bool(prefetches), bool(rig.max_waits)) == (is_read, is_read)


def test_handover_from_outside_a_standalone_node_is_not_awaited(rig: Rig, node: Node) -> None:
    engine = rig.start(node)
    request = engine.send(PROMPTS[0], params=handover_to(engine, node="0a"))
    engine.step(5)
    assert request.num_output_tokens
    assert (engine.metric("failed_handovers"), rig.warnings) == (1, ["handover"])


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("options", [{"prompt_logprobs": 1}, {"skip_reading_prefix_cache": True}], ids=str)
def test_hit_that_vllm_would_discard_is_not_read(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], is_queued: bool
) -> None:
    engine = start_with_hits(rig, node, max_num_seqs=1)
    prefetches = record(monkeypatch, "prefetch")
    if is_queued:
        engine.send(text(5), 20)

    sampling = SamplingParams(max_tokens=1, **options)
    request = Request("scored", PROMPTS[0], sampling, None, block_hasher=engine.core.request_block_hasher)
    engine.requests[request.request_id] = request
    engine.workers[0].expect(request.request_id, 0, None)
    engine.core.add_request(request)
    engine.drain()
    assert request.is_finished()
    assert (prefetches, rig.max_waits, engine.metric("loads")) == ([], [], 0)


@pytest.mark.parametrize("samples", [1, 3])
@pytest.mark.parametrize("tier", ["ram", "disk"])
@pytest.mark.parametrize("event", ["abort while queued", "abort while loading", "cache disabled"])
def test_prefetch_is_released_at_once(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch, tier: str, samples: int, event: str
) -> None:
    engine = rig.start(node, settings=SETTINGS, max_num_seqs=1)
    engine.store(PROMPTS[0])
    if tier == "disk":
        engine.move_to_disk()

    # The pins must not expire by themselves while the test waits for their release.
    client = engine.connector_scheduler.link.client
    prefetches = record(monkeypatch, "prefetch")
    prefetch = client.prefetch
    monkeypatch.setattr(client, "prefetch", lambda *args, **kwargs: prefetch(*args, timeout=600, **kwargs))

    running = engine.send(text(5), 20)
    names = [engine.send(PROMPTS[0]).request_id for _ in range(samples)]
    engine.step(5)
    for call in prefetches:
        if "tier" not in call:  # the node has no HBM tier
            call["result"].wait(60)
    assert pinned_bytes(node) > 0

    if event == "abort while loading":
        rig.hold_loads()
        rig.fails_fetch = lambda _: True
        engine.step_until(lambda: running.is_finished() and any(task.load for task in rig.tasks))
    if event == "cache disabled":
        engine.connector_scheduler._disable()
    else:
        engine.core.abort_requests(names)
    engine.step(2)
    eventually("the release of the pins", lambda: pinned_bytes(node) == 0)


def test_request_that_is_aborted_before_its_prefetch_reads_nothing(
    rig: Rig, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = rig.start(node, max_num_seqs=1)
    engine.store(PROMPTS[0])
    prefetches = record(monkeypatch, "prefetch")
    engine.send(text(5), 20)
    request = engine.send(PROMPTS[0])
    engine.step_until(lambda: any(task.pool == "kvtier-prefetch" for task in rig.tasks))
    engine.core.abort_requests([request.request_id])
    engine.drain()
    assert prefetches == []
