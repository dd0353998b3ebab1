"""Tests the connector's KV events as routers receive them from vLLM's ZMQ publisher.

Events are decoded with vLLM's structs and by the real llm-d and Dynamo indexers.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import engine_models as models
import msgspec
import pytest
import zmq
from conftest import eventually, local_client
from engine_vllm import (
    clear_vllm_cache,
    connector_scheduler,
    namespace,
    negate_one_weight,
    prompt,
    save_checkpoint,
    step_until_idle,
    vllm_hashes,
    wait_until_stored,
)
from engine_vllm_child import BLOCK, generate, start_engine
from launcher import ROOT, Node, Nodes
from vllm.config import KVEventsConfig
from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored, KVEventBatch, ZmqEventPublisher

import kvtier
import kvtier.vllm.events as connector_events

sys.path.insert(0, str(ROOT / "examples"))

from proxy import reserve_address

TOPIC = "kv@pod-0@model"
LLMD = Path(sys.prefix) / "llmd"
DYNAMO = Path(sys.prefix) / "dynamo"


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(nvme="256MiB", ram="256MiB", flush_after="50ms", http_listen="127.0.0.1:0")
    factory.close()


class Router:
    """A subscriber to vLLM's events that can also request a replay of earlier ones."""

    def __init__(self, directory: Path) -> None:
        self.sub = zmq.Context.instance().socket(zmq.SUB)
        self.sub.connect(f"ipc://{directory}/events")
        self.sub.setsockopt_string(zmq.SUBSCRIBE, "kv@")
        self.replay_endpoint = f"ipc://{directory}/replay"
        self.decoder = msgspec.msgpack.Decoder(KVEventBatch)
        self.batches: dict[int, bytes] = {}

    def poll(self) -> list[Any]:
        """Receive pending batches and return all events so far, in order."""
        while self.sub.poll(300):
            topic, sequence, payload = self.sub.recv_multipart()
            assert topic == TOPIC.encode()
            self.batches[int.from_bytes(sequence, "big")] = payload
        return self.events(self.batches)

    def events(self, batches: dict[int, bytes]) -> list[Any]:
        return [event for _, payload in sorted(batches.items()) for event in self.decoder.decode(payload).events]

    def replay(self, start: int) -> dict[int, bytes]:
        """Request the batches from sequence number start on, and return them by sequence number."""
        replay_socket = zmq.Context.instance().socket(zmq.DEALER)
        replay_socket.setsockopt(zmq.RCVTIMEO, 10_000)
        replay_socket.connect(self.replay_endpoint)
        replay_socket.send_multipart([b"", start.to_bytes(8, "big")])
        batches: dict[int, bytes] = {}

        while True:
            _, _, sequence, payload = replay_socket.recv_multipart()
            if sequence == ZmqEventPublisher.END_SEQ:
                replay_socket.close(0)
                return batches
            batches[int.from_bytes(sequence, "big")] = payload

    def close(self) -> None:
        self.sub.close(0)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("ev")


@pytest.fixture(scope="module")
def llm(node: Node, directory: Path) -> Iterator[Any]:
    events = KVEventsConfig(
        enable_kv_cache_events=True,
        endpoint=f"ipc://{directory}/events",
        replay_endpoint=f"ipc://{directory}/replay",
        topic=TOPIC,
    )
    weights = save_checkpoint(directory / "model", models.make("gqa"))
    engine = start_engine(
        weights,
        node.socket,
        num_gpu_blocks_override=40,
        max_model_len=1088,
        kv_events_config=events,
        prefix_caching_hash_algo="sha256_cbor",  # the node can compute these hashes from tokens
    )
    yield engine
    engine.llm_engine.engine_core.shutdown()


@pytest.fixture
def router(directory: Path, llm: Any) -> Iterator[Router]:
    subscriber = Router(directory)
    yield subscriber
    subscriber.close()


def filter_events(events: list[Any], kind: type, medium: str | None) -> list[Any]:
    return [event for event in events if isinstance(event, kind) and event.medium == medium]


def to_event_hash(block_hash: bytes) -> int:
    """Return the low 64 bits of a block hash, which identify the block in events."""
    return int.from_bytes(block_hash, "big") & (1 << 64) - 1


def event_hashes(events: list[Any]) -> list[int]:
    return [block_hash for event in events for block_hash in event.block_hashes]


def test_stored_events_match_vllm_format(llm: Any, node: Node, router: Router) -> None:
    ids = prompt(100, seed=1)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    step_until_idle(llm)
    eventually("the BlockStored events", lambda: filter_events(router.poll(), BlockStored, "CPU"))
    events = router.poll()
    gpu = filter_events(events, BlockStored, "GPU")
    cpu = filter_events(events, BlockStored, "CPU")
    want = [to_event_hash(block_hash) for block_hash in vllm_hashes(llm, ids)]
    assert event_hashes(cpu) == want
    assert event_hashes(gpu)[:3] == want
    assert [token for event in cpu for token in event.token_ids] == ids[:96]
    assert cpu[0].parent_block_hash is None

    for event in cpu:
        assert (event.block_size, event.group_idx, event.ownership, event.locality) == (BLOCK, 0, "kvtier", "LOCAL")
        assert len(event.extra_keys) == len(event.block_hashes)
        assert event.kv_cache_spec_kind == gpu[0].kv_cache_spec_kind == "full_attention"

    for event in cpu[1:]:
        assert event.parent_block_hash in want

    # A router that connects late gets the same events through replay.
    replayed = router.replay(0)
    assert event_hashes(filter_events(router.events(replayed), BlockStored, "CPU")) == want
    assert router.batches.items() <= replayed.items()
    last = max(replayed)
    assert list(router.replay(last)) == [last]


def test_events_include_cache_salt(llm: Any, router: Router) -> None:
    from engine_vllm_child import sampling

    ids = prompt(70, seed=2)
    llm.generate([{"prompt_token_ids": ids, "cache_salt": "pepper"}], sampling(1, None), use_tqdm=False)
    step_until_idle(llm)
    eventually("the BlockStored events", lambda: len(event_hashes(prompt_events(router, ids))) == 2)
    keys = [list(key) if key else None for event in prompt_events(router, ids) for key in event.extra_keys]
    assert keys == [["pepper"], None]


def prompt_events(router: Router, ids: list[int]) -> list[Any]:
    """Return the BlockStored events in medium CPU that start with one of the prompt's blocks."""
    blocks = [ids[start : start + BLOCK] for start in range(0, len(ids) - BLOCK + 1, BLOCK)]
    return [e for e in filter_events(router.poll(), BlockStored, "CPU") if e.token_ids[:BLOCK] in blocks]


def test_tier_changes_are_announced(llm: Any, node: Node, router: Router) -> None:
    ids = prompt(130, seed=3)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    step_until_idle(llm)
    hashes = vllm_hashes(llm, ids)
    want = {to_event_hash(block_hash) for block_hash in hashes}
    event_publisher = connector_scheduler(llm).event_publisher

    with local_client(node) as client:
        ns = namespace(llm, client)
        client.demote(ns, hashes)
        eventually("pages on disk", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NVME})
        eventually(
            "the next tier poll",
            lambda: {b.location[0] for b in published_blocks(event_publisher, want)} == {"STORAGE"},
        )
        step_until_idle(llm)  # an idle engine still steps to publish events
        eventually(
            "BlockStored", lambda: want <= set(event_hashes(filter_events(router.poll(), BlockStored, "STORAGE")))
        )
        events = router.poll()
        assert want <= set(event_hashes(filter_events(events, BlockRemoved, "CPU")))

        for block_hash in want:  # the store precedes the removal, so a router never sees the block as absent
            order = [e.medium for e in events if not isinstance(e, AllBlocksCleared) and block_hash in e.block_hashes]
            assert order[-2:] == ["STORAGE", "CPU"]

        # Dropped blocks are announced as removed.
        client.drop(ns, hashes)
        eventually("the next tier poll", lambda: not published_blocks(event_publisher, want))
        step_until_idle(llm)
        eventually(
            "BlockRemoved", lambda: want <= set(event_hashes(filter_events(router.poll(), BlockRemoved, "STORAGE")))
        )

    clear_vllm_cache(llm)
    generate(llm, [ids])
    step_until_idle(llm)
    announced = [
        block_hash
        for event in filter_events(router.poll(), BlockStored, "CPU")
        for block_hash in event.block_hashes
        if block_hash in want
    ]
    assert sorted(announced) == sorted([*want, *want]), "blocks stored again are announced again"


def published_blocks(event_publisher: Any, want: set[int]) -> list[Any]:
    """Return the event publisher's records of the blocks with the given event hashes."""
    with event_publisher._lock:
        return [block for block in event_publisher._published.values() if block.hash in want]


def test_loaded_blocks_are_announced_once(llm: Any, node: Node, router: Router) -> None:
    """A load announces only the blocks that this engine has not published, such as those of another engine."""
    ids = prompt(100, seed=4)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    step_until_idle(llm)
    want = {to_event_hash(block_hash) for block_hash in vllm_hashes(llm, ids)}
    clear_vllm_cache(llm)
    assert generate(llm, [ids])[0][1] == 96

    step_until_idle(llm)
    reported = [
        block_hash
        for block_hash in event_hashes(filter_events(router.poll(), BlockStored, "CPU"))
        if block_hash in want
    ]
    assert sorted(reported) == sorted(want)
    with connector_scheduler(llm).event_publisher._lock:
        connector_scheduler(llm).event_publisher._published.clear()  # as in an engine that has not seen them

    clear_vllm_cache(llm)
    assert generate(llm, [ids])[0][1] == 96
    step_until_idle(llm)
    reported = [
        block_hash
        for block_hash in event_hashes(filter_events(router.poll(), BlockStored, "CPU"))
        if block_hash in want
    ]
    assert sorted(reported) == sorted([*want, *want])


def test_published_blocks_are_bounded(llm: Any, router: Router, monkeypatch: pytest.MonkeyPatch) -> None:
    event_publisher = connector_scheduler(llm).event_publisher
    generate(llm, [prompt(100, seed=5)])
    step_until_idle(llm)
    monkeypatch.setattr(connector_events, "MAX_PUBLISHED", 2)
    before = len(event_publisher._published)
    generate(llm, [prompt(40, seed=6)])
    step_until_idle(llm)
    assert len(event_publisher._published) == before, "each new block evicts an old one"
    eventually("BlockRemoved", lambda: filter_events(router.poll(), BlockRemoved, "CPU"))


class Llmd:
    """llm-d's index, running in a subprocess."""

    def __init__(self, directory: Path) -> None:
        args = [str(LLMD), f"ipc://{directory}/events", f"ipc://{directory}/replay", str(BLOCK)]
        with open(directory / "llmd.log", "w") as log:
            self._process = subprocess.Popen(args, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)

    def cached_blocks(self, ids: list[int]) -> dict[str, int]:
        """Return the prompt's cached prefix length by medium, according to the index."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(ids) + "\n")
        self._process.stdin.flush()
        found: dict[str, dict[str, int]] = json.loads(self._process.stdout.readline())
        return found.get("pod-0", {})

    def close(self) -> None:
        self._process.communicate(timeout=30)


class Dynamo:
    """Dynamo's indexer, running in a subprocess."""

    def __init__(self, directory: Path) -> None:
        self.port = int(reserve_address().rpartition(":")[2])

        args = [sys.executable, "-m", "dynamo.indexer", "--port", str(self.port), "--threads", "1"]
        with open(directory / "dynamo.log", "w") as log:
            self._process = subprocess.Popen(
                args, env={**os.environ, "PYTHONPATH": str(DYNAMO)}, stdout=log, stderr=log
            )

        registration = {
            "instance_id": 7,
            "endpoint": f"ipc://{directory}/events",
            "replay_endpoint": f"ipc://{directory}/replay",
            "model_name": "model",
            "block_size": BLOCK,
        }
        eventually("the indexer to listen", lambda: self._try_register(registration))

    def _try_register(self, registration: dict[str, Any]) -> bool:
        """Register the engine with the indexer. Returns False if it is not listening yet."""
        assert self._process.poll() is None, "the indexer ended"
        try:
            post(self.port, "/register", registration)
        except urllib.error.HTTPError:
            raise
        except OSError:
            return False
        return True

    def cached_blocks(self, ids: list[int]) -> dict[str, Any]:
        answer = post(self.port, "/query", {"model_name": "model", "token_ids": ids})
        found: dict[str, Any] = answer["instances"].get("7", {})
        return found

    def close(self) -> None:
        self._process.terminate()
        self._process.wait(30)


def post(port: int, path: str, body: dict[str, Any]) -> dict[str, Any]:
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=10) as answer:
        found: dict[str, Any] = json.load(answer)
        return found


def demote(llm: Any, node: Node, ids: list[int]) -> None:
    """Demote the blocks to disk."""
    with local_client(node) as client:
        ns = namespace(llm, client)
        hashes = vllm_hashes(llm, ids)
        client.demote(ns, hashes)
        eventually("pages on disk", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NVME})


def drop(llm: Any, node: Node, ids: list[int]) -> None:
    with local_client(node) as client:
        client.drop(namespace(llm, client), vllm_hashes(llm, ids))


def test_llmd_tracks_block_locations(llm: Any, node: Node, directory: Path) -> None:
    earlier_prompt = prompt(70, seed=1)
    ids = prompt(130, seed=2)
    generate(llm, [earlier_prompt])
    wait_until_stored(llm, node, earlier_prompt)
    step_until_idle(llm)
    router = Llmd(directory)

    try:
        eventually("earlier events to be replayed", lambda: router.cached_blocks(earlier_prompt).get("cpu") == 2)
        generate(llm, [ids])
        wait_until_stored(llm, node, ids)
        step_until_idle(llm)
        eventually("live events to be indexed", lambda: router.cached_blocks(ids) == {"gpu": 4, "cpu": 4, "all": 4})
        assert router.cached_blocks([*ids[:64], *earlier_prompt])["cpu"] == 2, "a partial prefix must match"
        assert not router.cached_blocks(prompt(70, seed=3))
        demote(llm, node, ids)

        def is_on_disk() -> bool:
            step_until_idle(llm)
            blocks_by_medium = router.cached_blocks(ids)
            return blocks_by_medium.get("storage") == 4 and not blocks_by_medium.get("cpu")

        eventually("the index to show the blocks on disk", is_on_disk)
        drop(llm, node, ids)

        def is_dropped() -> bool:
            step_until_idle(llm)
            return router.cached_blocks(ids) == {"gpu": 4, "all": 4}

        eventually("the index to forget the dropped blocks", is_dropped)
    finally:
        router.close()


def test_dynamo_tracks_block_locations_and_agrees_with_node(llm: Any, node: Node, directory: Path) -> None:
    router = Dynamo(directory)
    try:
        ids = prompt(130, seed=11)
        generate(llm, [ids])
        wait_until_stored(llm, node, ids)
        step_until_idle(llm)
        eventually("live events to be indexed", lambda: router.cached_blocks(ids).get("cpu") == 128)
        assert llm.reset_prefix_cache()  # emits AllBlocksCleared, so later events describe only kvtier
        generate(llm, [prompt(40, seed=12)])
        eventually("the index to be cleared", lambda: not router.cached_blocks(ids))
        ids = prompt(100, seed=13)
        generate(llm, [ids])
        wait_until_stored(llm, node, ids)
        step_until_idle(llm)
        eventually("live events to be indexed", lambda: router.cached_blocks(ids).get("longest_matched") == 96)

        # For full, partial and missing prefixes, the node's router API must answer as Dynamo does.
        model = llm.llm_engine.vllm_config.model_config.model
        for tokens in (ids, ids[:70], [*ids[:40], *prompt(60, seed=14)], prompt(60, seed=15)):
            node_matches = list(
                post(node.http_port, "/query", {"model_name": model, "token_ids": tokens})["instances"].values()
            )
            dynamo_match = router.cached_blocks(tokens)
            want = [{**dynamo_match, "gpu": 0, "dp": {"0": 0}}] if dynamo_match else []
            assert node_matches == want, "the node must agree with Dynamo"
    finally:
        router.close()


# Keep this test last: the engine's hashes stay private afterwards.
def test_new_weights_announce_removals(llm: Any, node: Node, router: Router) -> None:
    """vLLM's own blocks stay cached, since nothing resets them."""
    ids = prompt(100, seed=7)
    generate(llm, [ids])
    wait_until_stored(llm, node, ids)
    step_until_idle(llm)
    want = {to_event_hash(block_hash) for block_hash in vllm_hashes(llm, ids)}
    llm.apply_model(negate_one_weight)
    generate(llm, [prompt(10, seed=8)], new=1)

    step_until_idle(llm)
    eventually("BlockRemoved", lambda: want <= set(event_hashes(filter_events(router.poll(), BlockRemoved, "CPU"))))
    assert not connector_scheduler(llm).event_publisher._published
