"""Tests the connector's scheduler side with fake vLLM objects and a real node."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from conftest import LAYOUT, Node, chain, eventually, local_client

import kvtier
import kvtier.vllm.scheduler as scheduler_module
from kvtier._integration.checkpoint import checkpoint_digest
from kvtier._transport.connection import Connection
from kvtier.vllm.salts import HashSalts
from kvtier.vllm.scheduler import Scheduler


def step(
    new: list[SimpleNamespace], cached: dict[str, tuple[int, list[int] | None]], resumed: str = ""
) -> SimpleNamespace:
    """Build a step of 16 tokens per request. cached maps IDs to (computed tokens, new block IDs)."""
    reported = SimpleNamespace(
        req_ids=list(cached),
        new_block_ids=[None if ids is None else (ids,) for _, ids in cached.values()],
        num_computed_tokens=[computed for computed, _ in cached.values()],
        resumed_req_ids={resumed},
    )
    hashes = [one.req_id for one in new] + list(cached)
    return SimpleNamespace(
        scheduled_new_reqs=new, scheduled_cached_reqs=reported, num_scheduled_tokens=dict.fromkeys(hashes, 16)
    )


def request(name: str, hashes: list[bytes], lora: Any = None) -> SimpleNamespace:
    """Build a request with one token beyond its full blocks."""
    return SimpleNamespace(
        request_id=name,
        num_tokens=16 * len(hashes) + 1,
        block_hashes=hashes,
        kv_transfer_params=None,
        lora_request=lora,
    )


def first(name: str, block: int) -> SimpleNamespace:
    return SimpleNamespace(req_id=name, block_ids=([block],), num_computed_tokens=0)


@pytest.fixture
def scheduler(shared_node: Node) -> Iterator[Scheduler]:
    created = Scheduler(
        local_client(shared_node, staging_bytes=1 << 20, group="vllm", group_secret=os.urandom(16)), LAYOUT, b"", 1, 0.3
    )
    created._client.wait_ready(60)
    yield created
    created.close()


def store(scheduler: Scheduler, hashes: list[bytes], **overrides: Any) -> None:
    scheduler._client.write(
        scheduler.namespace(), hashes, lambda block, part, page: page.fill(1), require=True, **overrides
    )


def test_malformed_step_saves_no_wrong_block(scheduler: Scheduler) -> None:
    for name in "ab":
        scheduler.on_new_request(request(name, [name.encode() * 32] * 4))
    _, saves = scheduler.build_jobs(step([first("a", 1), first("b", 2)], {}))
    assert [job.blocks for job in saves] == [([1],), ([2],)]
    _, saves = scheduler.build_jobs(step([], {"a": (16, [3]), "b": (16, [4])}))
    assert [job.blocks for job in saves] == [([3],), ([4],)], "control"
    broken = step([], {"a": (32, [5]), "b": (32, [6])})
    broken.scheduled_cached_reqs.new_block_ids[0] = ([5], [7])  # refers to a group that does not exist
    assert scheduler.build_jobs(broken) == ([], []), "the error must not reach vLLM"
    assert scheduler.build_jobs(step([], {"a": (48, [8]), "b": (48, [9])})) == ([], []), "b has no known third block"


def test_blocks_loaded_by_another_connector_count_as_written(scheduler: Scheduler) -> None:
    """It writes before any step lists them, possibly while their previous contents are being saved."""
    theirs = request("theirs", chain(7005, 2))
    scheduler.on_new_request(theirs)
    scheduler.on_allocated(theirs, SimpleNamespace(get_block_ids=lambda: ([3, 4],)), 0)
    assert scheduler.written(step([first("ours", 1)], {}), []) == {1, 3, 4}
    assert scheduler.written(step([first("next", 2)], {}), []) == {2}, "the blocks are reported only once"


def test_reset_hides_blocks_of_old_weights(scheduler: Scheduler) -> None:
    hashes = chain(7001, 3)
    store(scheduler, hashes)
    assert scheduler.match_tokens(request("before", hashes), 0) == 48
    for name in ("running", "resumed"):
        scheduler.on_new_request(request(name, chain(7002, 4)))

    _, (old, _) = scheduler.build_jobs(step([first("running", 1), first("resumed", 2)], {}))
    assert scheduler.reset()
    assert scheduler.match_tokens(request("before", hashes), 0) == 0, "an earlier match is discarded too"
    assert scheduler.match_tokens(request("after", hashes), 0) == 0

    running = step([], {"running": (16, [3]), "resumed": (0, [4])}, resumed="resumed")
    _, (new,) = scheduler.build_jobs(running)
    assert new.blocks == ([4],), "only blocks computed entirely with the new weights are saved"
    assert new.hashes[0] != old.hashes[0] == chain(7002, 1)[0]

    store(scheduler, new.hashes)
    assert scheduler.match_tokens(request("next", chain(7002, 4)), 0) == 16
    assert scheduler.reset()
    assert scheduler.match_tokens(request("last", chain(7002, 4)), 0) == 0


def test_reset_fails_while_old_pages_are_loaded(scheduler: Scheduler) -> None:
    hashes = chain(7010, 2)
    store(scheduler, hashes)
    loading = request("loading", hashes)
    assert scheduler.match_tokens(loading, 0) == 32

    scheduler.on_allocated(loading, SimpleNamespace(get_block_ids=lambda: ([1, 2],)), 32)
    assert not scheduler.reset()
    scheduler.on_loads_finished({"loading"})
    assert not scheduler.reset(), "the pages are loaded but no step has used them"

    begun = SimpleNamespace(req_id="loading", block_ids=([1, 2, 3],), num_computed_tokens=32)
    assert scheduler.build_jobs(step([begun], {}))[1] == [], "blocks built on old pages are not saved"
    assert scheduler.reset()


def adapter(at: Path, weights: bytes) -> None:
    """Write a checkpoint of two tensors, of which only the second varies."""
    same = bytes(1 << 20)
    header = json.dumps(
        {
            "q": {"dtype": "U8", "shape": [len(same)], "data_offsets": [0, len(same)]},
            "v": {"dtype": "U8", "shape": [len(weights)], "data_offsets": [len(same), len(same) + len(weights)]},
        }
    ).encode()
    at.mkdir(exist_ok=True)
    new = at / "new"
    new.write_bytes(len(header).to_bytes(8, "little") + header + same + weights)
    os.replace(new, at / "adapter_model.safetensors")


def test_adapter_weights_are_part_of_block_hashes(scheduler: Scheduler, tmp_path: Path) -> None:
    """vLLM's hashes cover only an adapter's name and path."""
    hashes = chain(7020, 2)

    def lora(number: int, inplace: bool = False) -> SimpleNamespace:
        path = str(tmp_path / "adapter")
        return SimpleNamespace(lora_int_id=number, lora_name="a", lora_path=path, load_inplace=inplace)

    def hit(name: str, adapter: Any) -> int | None:
        return scheduler.match_tokens(request(name, hashes, adapter), 0)

    adapter(tmp_path / "adapter", b"1" * 4096)
    scheduler._salts._started_ns += 60 * 10**9  # all files here are older than the engine
    scheduler.on_new_request(request("a", hashes, lora(1)))
    _, (job,) = scheduler.build_jobs(step([first("a", 1)], {}))
    store(scheduler, job.hashes)
    assert (hit("b", lora(1)), hit("c", None)) == (16, 0)

    adapter(tmp_path / "adapter", b"2" * 4096)
    assert hit("d", lora(1)) == 0, "the engine may still use the old adapter"
    assert scheduler.build_jobs(step([first("d", 1)], {})) == ([], [])
    assert hit("e", lora(2)) == 0

    adapter(tmp_path / "adapter", b"1" * 4096)
    assert (hit("f", lora(3)), hit("g", lora(2, inplace=True))) == (16, 16)
    # Now the files are newer than the engine, which may have loaded older ones.
    scheduler._salts._started_ns = 0
    assert (hit("i", lora(4)), hit("j", lora(3)), hit("k", lora(4, inplace=True))) == (0, 16, 16)
    nowhere = SimpleNamespace(lora_int_id=9, lora_name="b", lora_path="org/adapter", load_inplace=False)
    assert hit("h", nowhere) == 0


def test_adapter_target_layers_change_salt(tmp_path: Path) -> None:
    adapter(tmp_path, b"1")
    lora = SimpleNamespace(lora_int_id=1, lora_name="a", lora_path=str(tmp_path), load_inplace=True)
    tuned = request("a", [], lora)
    plain = request("b", [])
    seen = [
        (created.for_request(tuned), created.for_request(plain))
        for created in (HashSalts("q"), HashSalts("v"), HashSalts("q"))
    ]
    assert seen[0] == seen[2]
    assert seen[0][0] != seen[1][0]
    assert seen[0][1] == seen[1][1], "without an adapter they share pages"


def test_unhashed_media_bypasses_cache(scheduler: Scheduler) -> None:
    hashes = chain(7030, 2)
    store(scheduler, hashes)

    def with_images(name: str, images: list[str]) -> SimpleNamespace:
        created = request(name, hashes)
        created.mm_features = images
        return created

    assert scheduler.match_tokens(with_images("hashed", ["1"]), 0) == 32, "control"
    scheduler._salts = HashSalts(unhashed_media=True)
    assert scheduler.match_tokens(with_images("text", []), 0) == 32
    for _ in range(2):  # before and after a weight update
        assert scheduler.match_tokens(with_images("numbered", ["1"]), 0) == 0
        assert scheduler.build_jobs(step([first("numbered", 1)], {}))[1] == []
        scheduler.reset()


def test_one_changed_tensor_changes_digest(tmp_path: Path) -> None:
    seen = set()
    for weights in (b"1" * (1 << 20), b"2" * (1 << 20)):
        adapter(tmp_path, weights)
        seen |= {checkpoint_digest(str(tmp_path)), checkpoint_digest(str(tmp_path / "adapter_model.safetensors"))}
        (tmp_path / "model.gguf").write_bytes(bytes(8 << 20) + weights + bytes(8 << 20))
        seen.add(checkpoint_digest(str(tmp_path / "model.gguf")))
        (tmp_path / "model.gguf").unlink()
    (tmp_path / "config.json").write_text('{"rope_theta": 1}')
    assert len(seen | {checkpoint_digest(str(tmp_path))}) == 5, "a directory with one file has that file's digest"
    assert checkpoint_digest(str(tmp_path / "none")) == checkpoint_digest("org/model") == ""


def test_preprocessor_config_changes_digest(tmp_path: Path) -> None:
    adapter(tmp_path, b"1")
    seen = {checkpoint_digest(str(tmp_path))}
    for name in ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json"):
        for size in (224, 448):
            (tmp_path / name).write_text(f'{{"size": {size}}}')
            seen.add(checkpoint_digest(str(tmp_path)))
    assert len(seen) == 7


def test_checkpoint_sampling_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for i in range(5):
        with (tmp_path / f"{i}.bin").open("wb") as file:
            file.truncate(32 << 20)
    read = os.pread
    places = []
    monkeypatch.setattr(os, "pread", lambda *at: (places.append(at), read(*at))[1])
    assert checkpoint_digest(str(tmp_path))
    assert 4000 < len(places) <= 4096


def test_prompt_longer_than_call_limit(scheduler: Scheduler) -> None:
    hashes = chain(7030, 65536 // 2 + 1)
    store(scheduler, hashes[:3])
    assert scheduler.match_tokens(request("long", hashes), 0) == 48
    assert scheduler.failed_fetches == 0


def test_slow_node_does_not_block_scheduler(shared_node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Inline calls are limited to the stall timeout, and a timeout starts a cooldown."""
    secret = os.urandom(16)
    allowed = []
    slow = []
    client = local_client(shared_node, call_timeout=30.0, stall_timeout=10.0, group="slow", group_secret=secret)
    scheduler = Scheduler(client, LAYOUT, b"", 1, 20)
    here = threading.current_thread()
    client.wait_ready(60)

    def watched(real: Any) -> Any:
        def call(conn: Connection, *args: Any, **overrides: Any) -> Any:
            if threading.current_thread() is here:
                allowed.extend(arg for arg in args if isinstance(arg, float))
                if slow:
                    raise kvtier.ExpiredError("no answer in time")
            return real(conn, *args, **overrides)

        return call

    for name in ("call", "unary"):
        monkeypatch.setattr(Connection, name, watched(getattr(Connection, name)))
    try:
        eventually("namespace registration", lambda: scheduler.match_tokens(request("first", chain(7050, 2)), 0) == 0)
        assert scheduler.match_tokens(request("second", chain(7051, 2)), 0) == 0
        assert len(allowed) == 2, "a fetch and a look-up"
        assert max(allowed) <= 10
        slow.append(True)
        monkeypatch.setattr(scheduler_module, "_COOLDOWN", 3600)
        for name in ("third", "fourth"):
            assert scheduler.match_tokens(request(name, chain(7052, 2)), 0) == 0
        assert len(allowed) == 3
    finally:
        scheduler.close()


def test_background_fetch_is_abandoned_at_deadline(scheduler: Scheduler) -> None:
    hashes = chain(7040, 2)
    client = scheduler._client
    ns = scheduler.namespace()
    store(scheduler, hashes, durable=True)
    client.demote(ns, hashes)
    eventually("pages on disk", lambda: set(client.lookup(ns, hashes).tiers) == {kvtier.Tier.NVME})
    others = threading.Event()

    for _ in range(scheduler._threads._max_workers):
        scheduler._threads.submit(others.wait, 120)
    late = request("late", hashes)
    gone = request("gone", hashes)
    assert scheduler.match_tokens(late, 0) is scheduler.match_tokens(gone, 0) is None

    future = scheduler._fetches["gone"].future
    deadline = scheduler._fetches["late"].deadline
    scheduler.finished(gone)
    assert future is not None
    assert future.cancelled(), "a finished request cancels its fetch"

    eventually("the prompt is computed", lambda: scheduler.match_tokens(late, 0) == 0)
    assert time.monotonic() > deadline, "the fetch must not be abandoned early"
    others.set()
    scheduler._fetch_timeout = 20
    eventually("control", lambda: scheduler.match_tokens(request("next", hashes), 0) == 32)
