"""Tests kvtier.lmcache through LMCache's plugin loader, memory objects and storage manager."""

from __future__ import annotations

import dataclasses
import importlib
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from conftest import chain, chain_lengths, eventually, token_counts
from launcher import ROOT, Node, Nodes
from lmcache.integration.vllm.lmcache_mp_connector import _DCP_LAYOUT_NAMESPACE
from lmcache.v1.distributed.api import GroupedObjectKeys, MemoryLayoutDesc, ObjectKey, PrefetchTaskSpec
from lmcache.v1.distributed.config import (
    EvictionConfig,
    L1ManagerConfig,
    L1MemoryManagerConfig,
    StorageManagerConfig,
)
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from lmcache.v1.distributed.l2_adapters.config import L2AdaptersConfig
from lmcache.v1.distributed.l2_adapters.plugin_l2_adapter import PluginL2AdapterConfig
from lmcache.v1.distributed.storage_manager import StorageManager, l1_owners_of
from lmcache.v1.memory_management import MemoryFormat, MemoryObjMetadata, TensorMemoryObj

import kvtier
from kvtier.lmcache import BEGAN_AFTER, MODEL_NAMES

SHAPE = torch.Size([2, 3, 64, 48])
DTYPE = torch.float16


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(nvme="256MiB", ram="256MiB", flush_after="50ms", http_listen="127.0.0.1:0")
    factory.close()


def plugin_config(node: Node, **params: Any) -> PluginL2AdapterConfig:
    return PluginL2AdapterConfig.from_dict(
        {
            "module_path": "kvtier.lmcache",
            "class_name": "KvtierL2",
            "adapter_params": {
                "endpoint": f"unix://{node.socket}",
                "stall_timeout": 20,
                "fetch_timeout": 20,
                "staging_bytes": 1 << 20,
                **params,
            },
        }
    )


@pytest.fixture
def adapter(node: Node) -> Iterator[Callable[..., Any]]:
    """A factory of connected adapters, which are closed on teardown."""
    adapters: list[Any] = []

    def make(**params: Any) -> Any:
        l2_adapter = create_l2_adapter(plugin_config(node, **params))
        adapters.append(l2_adapter)
        l2_adapter._client.wait_ready(5)
        return l2_adapter

    yield make
    for l2_adapter in adapters:
        l2_adapter.close()


def object_keys(count: int, seed: int, **changes: Any) -> list[Any]:
    """Return count keys that are distinct for each seed. changes overrides their other fields."""
    fields = {"model_name": "org/model", "kv_rank": ObjectKey.ComputeKVRank(1, 0, 1, 0), **changes}
    return [ObjectKey(chunk_hash=seed.to_bytes(16, "big") + i.to_bytes(16, "big"), **fields) for i in range(count)]


def memory_objects(count: int, seed: int | None = None, dtype: torch.dtype = DTYPE) -> list[Any]:
    """Create LMCache memory objects with random contents or zeros."""
    generator = torch.Generator().manual_seed(seed or 0)
    objects = []
    for _ in range(count):
        content = torch.zeros(SHAPE, dtype=dtype) if seed is None else torch.randn(SHAPE, generator=generator).to(dtype)
        raw = content.view(torch.uint8).flatten()
        meta = MemoryObjMetadata(
            SHAPE, dtype, 0, raw.numel(), 1, 0, MemoryFormat.KV_2LTD, shapes=[SHAPE], dtypes=[dtype]
        )
        objects.append(TensorMemoryObj(raw, meta, parent_allocator=None))
    return objects


DESC = {0: MemoryLayoutDesc([SHAPE], [DTYPE])}


def wait_for_event(fd: int) -> None:
    """Wait for a task's event and consume it, as LMCache's controllers do."""
    from lmcache.v1.platform.event_notifier import consume_fd

    poll = select.poll()
    poll.register(fd, select.POLLIN)
    assert poll.poll(20_000), "no event within 20 s"
    consume_fd(fd)


def store(l2_adapter: Any, keys: list[Any], objects: list[Any]) -> Any:
    """Run a store task and return its result."""
    task = l2_adapter.submit_store_task(keys, objects)
    deadline = time.monotonic() + 20
    results: dict[int, Any] = {}
    while task not in results and time.monotonic() < deadline:
        wait_for_event(l2_adapter.get_store_event_fd())
        results |= l2_adapter.pop_completed_store_tasks()
    return results[task]


def lookup(l2_adapter: Any, keys: list[Any], descs: Any = DESC) -> list[int]:
    """Run a lookup-and-lock task and return the indexes of the keys found."""
    task = l2_adapter.submit_lookup_and_lock_task(keys, descs)
    wait_for_event(l2_adapter.get_lookup_and_lock_event_fd())
    found = l2_adapter.query_lookup_and_lock_result(task)
    assert l2_adapter.query_lookup_and_lock_result(task) is None, "a result is returned only once"
    return sorted(found.get_indices_list())


def load(l2_adapter: Any, keys: list[Any], objects: list[Any]) -> list[int]:
    """Run a load task and return the indexes of the keys loaded."""
    task = l2_adapter.submit_load_task(keys, objects)
    wait_for_event(l2_adapter.get_load_event_fd())
    return sorted(l2_adapter.query_load_result(task).get_indices_list())


def same_contents(a: list[Any], b: list[Any]) -> bool:
    return all(torch.equal(x.raw_data, y.raw_data) for x, y in zip(a, b, strict=True))


def test_context_parallel_model_keeps_its_names_and_weights(adapter: Any, tmp_path: Path) -> None:
    snapshot = tmp_path / "models--org--tiny/snapshots/0123"
    snapshot.mkdir(parents=True)
    (snapshot / "model.safetensors").write_bytes(b"1" * 10_000)
    keys = object_keys(
        1,
        seed=99,
        model_name=f"{snapshot}{_DCP_LAYOUT_NAMESPACE}d2-interleave1",
        extra_attributes={MODEL_NAMES: ["chat"]},
    )
    l2_adapter = adapter()
    store(l2_adapter, keys, memory_objects(1, seed=1))
    (ns,) = l2_adapter._namespaces.values()
    assert set(ns.layout.aliases) == {str(snapshot), "org/tiny", "chat"}

    assert lookup(adapter(), keys) == [0]
    (snapshot / "model.safetensors").write_bytes(b"2" * 10_000)
    assert lookup(adapter(), keys) == []


def test_one_task_stores_each_of_kserves_models_under_its_own_name(adapter: Any) -> None:
    chat, code = (
        object_keys(1, seed, model_name="/mnt/models", extra_attributes={MODEL_NAMES: [f"/mnt/models#{name}"]})
        for seed, name in enumerate(("chat", "code"))
    )
    store(adapter(), chat + code, memory_objects(2, seed=1))
    assert [lookup(adapter(), keys) for keys in (chat, code)] == [[0], [0]]


@pytest.mark.parametrize("sign", ["attribute", "lookup"])
def test_request_that_began_before_a_purge_stores_nothing(adapter: Any, node: Node, sign: str) -> None:
    l2_adapter = adapter()

    def begin(seed: int) -> list[Any]:
        attributes = {BEGAN_AFTER: l2_adapter._client.latest_purge()} if sign == "attribute" else {}
        keys = object_keys(1, seed, model_name=f"purged/{sign}", extra_attributes=attributes)
        assert lookup(l2_adapter, keys) == []
        return keys

    old, before = begin(1), l2_adapter._client.latest_purge()
    node.purge()
    eventually("the purge to be announced", lambda: l2_adapter._client.latest_purge() > before)
    keys = old + begin(2)
    assert not store(l2_adapter, keys, memory_objects(2, seed=1)).is_successful()
    assert lookup(l2_adapter, keys) == [1]


def test_store_lookup_and_load(adapter: Any) -> None:
    l2_adapter = adapter()
    assert isinstance(l2_adapter, L2AdapterInterface)
    fds = {l2_adapter.get_store_event_fd(), l2_adapter.get_lookup_and_lock_event_fd(), l2_adapter.get_load_event_fd()}
    assert len(fds) == 3, "each kind of task must have its own event"

    keys = object_keys(6, seed=1)
    objects = memory_objects(6, seed=1)
    assert lookup(l2_adapter, keys) == []

    stored = store(l2_adapter, keys[:5], objects[:5])
    assert (stored.is_successful(), stored.bytes_transferred()) == (True, 5 * objects[0].get_size())
    assert store(l2_adapter, keys[:5], objects[:5]).bytes_transferred() == 0, (
        "storing existing objects succeeds without a transfer"
    )
    assert lookup(l2_adapter, [keys[5], *keys[:5]]) == [1, 2, 3, 4, 5]

    buffers = memory_objects(5)
    assert not same_contents(buffers, objects[:5])
    assert load(l2_adapter, keys[:5], buffers) == [0, 1, 2, 3, 4]
    assert same_contents(buffers, objects[:5])
    assert l2_adapter.report_status()["locked_keys"] == 5

    l2_adapter.submit_unlock(keys)
    assert l2_adapter.report_status()["locked_keys"] == 0
    assert l2_adapter.get_usage().total_bytes_used == 5 * objects[0].get_size()


def test_lock_keeps_deleted_object_until_unlock(adapter: Any) -> None:
    l2_adapter = adapter()
    keys = object_keys(2, seed=2)
    objects = memory_objects(2, seed=2)
    store(l2_adapter, keys, objects)
    assert lookup(l2_adapter, keys) == [0, 1]
    assert lookup(l2_adapter, keys[:1]) == [0], "a locked key can be locked a second time"

    # Key 0 is locked twice and key 1 once. After the delete, each loads until its last unlock.
    l2_adapter.delete(keys)
    assert lookup(l2_adapter, keys) == []
    buffers = memory_objects(2)
    assert load(l2_adapter, keys, buffers) == [0, 1], "objects that were locked before the delete must still load"
    assert same_contents(buffers, objects)

    l2_adapter.submit_unlock(keys)
    assert load(l2_adapter, keys, memory_objects(2)) == [0]
    l2_adapter.submit_unlock(keys)
    assert load(l2_adapter, keys, memory_objects(2)) == []
    assert l2_adapter.get_usage().total_bytes_used == 0


def test_ranks_count_each_token_once(adapter: Any, node: Node) -> None:
    l2_adapter = adapter()
    for rank in range(2):
        keys = object_keys(5, seed=77, model_name="counted", kv_rank=ObjectKey.ComputeKVRank(2, rank, 2, rank))
        store(l2_adapter, keys[:2], memory_objects(2, seed=1))
        assert lookup(l2_adapter, keys) == [0, 1]
        assert load(l2_adapter, keys[:2], memory_objects(2)) == [0, 1]
    assert token_counts(node, "counted") == (2 * l2_adapter._chunk_tokens, 5 * l2_adapter._chunk_tokens)


def test_nothing_is_shared_between_models_ranks_groups_salts_and_types(adapter: Any) -> None:
    l2_adapter = adapter()
    store(l2_adapter, object_keys(1, seed=3), memory_objects(1, seed=3))
    rank = ObjectKey.ComputeKVRank(2, 1, 2, 1)
    for change in ({"model_name": "other"}, {"kv_rank": rank}, {"object_group_id": 1}, {"cache_salt": "me"}):
        other = object_keys(1, seed=3, **change)
        assert lookup(l2_adapter, other, {0: DESC[0], 1: DESC[0]}) == [], change
        assert load(l2_adapter, other, memory_objects(1)) == [], change

    assert lookup(l2_adapter, object_keys(1, seed=3), {0: MemoryLayoutDesc([SHAPE], [torch.bfloat16])}) == []
    assert load(l2_adapter, object_keys(1, seed=3), memory_objects(1, dtype=torch.bfloat16)) == []
    assert lookup(adapter(revision="2"), object_keys(1, seed=3)) == []
    assert lookup(adapter(salt="x"), object_keys(1, seed=3)) == []
    assert lookup(l2_adapter, object_keys(1, seed=3)) == [0]

    keys_with_two_salts = [*object_keys(1, seed=3), *object_keys(1, seed=3, cache_salt="me")]
    assert store(l2_adapter, keys_with_two_salts, memory_objects(2, seed=4)).is_successful()
    assert lookup(l2_adapter, keys_with_two_salts) == [0, 1]


def test_cache_salts_share_one_namespace(adapter: Any) -> None:
    """A namespace per salt would exhaust the limit of 65,536 namespaces on a node."""
    l2_adapter = adapter(revision="salted")
    for user in "abc":
        keys = object_keys(1, seed=31, cache_salt=user)
        assert store(l2_adapter, keys, memory_objects(1, seed=31)).bytes_transferred()
    assert len(l2_adapter._namespaces) == len(l2_adapter._shapes) == 1
    assert [lookup(l2_adapter, object_keys(1, seed=31, cache_salt=user)) for user in "abcd"] == [[0], [0], [0], []]


def test_changed_weights_at_same_path_miss(adapter: Any, tmp_path: Path) -> None:
    lookups = []
    for weights in (b"1" * 10_000, b"1" * 10_000, b"2" * 10_000):
        (tmp_path / "model.safetensors").write_bytes(weights)
        l2_adapter = adapter()
        keys = object_keys(1, seed=32, model_name=str(tmp_path))
        lookups.append(lookup(l2_adapter, keys))
        assert store(l2_adapter, keys, memory_objects(1, seed=32)).is_successful()
    assert lookups == [[], [0], []]


def test_disk_is_read_on_load_not_on_lookup(adapter: Any) -> None:
    """LMCache also looks up objects that it already has, and must not wait for the disk then."""
    l2_adapter = adapter(fetch_timeout=0.2)
    keys = object_keys(2, seed=34)
    objects = memory_objects(2, seed=34)
    store(l2_adapter, keys, objects)
    (ns,) = l2_adapter._namespaces.values()
    tiers = lambda: set(l2_adapter._client.lookup(ns, [key.chunk_hash for key in keys]).tiers)  # noqa: E731
    l2_adapter._client.demote(ns, [key.chunk_hash for key in keys])
    eventually("pages on disk", lambda: tiers() == {kvtier.Tier.NVME})
    assert lookup(l2_adapter, [*keys, *object_keys(1, seed=35)]) == [0, 1]
    assert (tiers(), l2_adapter.report_status()["locked_keys"]) == ({kvtier.Tier.NVME}, 0)

    # A load that waits for a thread beyond its timeout no longer reads from disk.
    resume = threading.Event()
    buffers = memory_objects(2)
    for _ in range(4):
        l2_adapter._load_threads.submit(resume.wait, 60)  # occupy the loader threads

    task = l2_adapter.submit_load_task(keys, buffers)
    deadline = time.monotonic() + 0.2
    eventually("the fetch timeout to pass", lambda: time.monotonic() > deadline)
    resume.set()
    wait_for_event(l2_adapter.get_load_event_fd())
    assert l2_adapter.query_load_result(task).get_indices_list() == [], "queueing time counts against the fetch timeout"

    l2_adapter._fetch_timeout = 20.0
    assert load(l2_adapter, keys, buffers) == [0, 1]
    assert same_contents(buffers, objects)


def test_load_does_not_wait_for_stores(adapter: Any) -> None:
    l2_adapter = adapter()
    keys = object_keys(2, seed=33)
    resume = threading.Event()
    store(l2_adapter, keys, memory_objects(2, seed=33))
    blocked_stores = [l2_adapter._store_threads.submit(resume.wait, 30) for _ in range(8)]
    try:
        assert load(l2_adapter, keys, memory_objects(2)) == [0, 1]
        assert not any(future.done() for future in blocked_stores)
    finally:
        resume.set()


def test_store_waits_for_staging(adapter: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other writers may hold the staging area for longer than the default staging timeout."""
    waits = []
    real_wait = kvtier.reservation.Writer._wait_for_staging

    def record_wait(writer: kvtier.reservation.Writer, reservation: kvtier.Reservation) -> None:
        waits.append(reservation)
        real_wait(writer, reservation)

    monkeypatch.setattr(kvtier.reservation, "_STAGING_TIMEOUT", 0.0)
    monkeypatch.setattr(kvtier.reservation.Writer, "_wait_for_staging", record_wait)
    l2_adapter = adapter()
    keys = object_keys(1, seed=34)
    assert store(l2_adapter, keys, memory_objects(1, seed=34)).is_successful()

    ns = next(iter(l2_adapter._namespaces.values()))
    with l2_adapter._client.reserve(ns, chain(35, 1000)) as reservation:
        assert 0 < reservation.rows < 1000
        task = l2_adapter.submit_store_task(object_keys(1, seed=36), memory_objects(1, seed=36))
        eventually("the store to wait or fail", lambda: len(waits) > 3 or l2_adapter._results["store"])
    wait_for_event(l2_adapter.get_store_event_fd())
    assert l2_adapter.pop_completed_store_tasks()[task].is_successful()


def test_locks_are_bounded(adapter: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    import kvtier.lmcache as module

    monkeypatch.setattr(module, "_MAX_LOCKS", 3)
    l2_adapter = adapter()
    keys = object_keys(4, seed=5)
    objects = memory_objects(4, seed=5)
    store(l2_adapter, keys, objects)
    assert lookup(l2_adapter, keys[:2]) == [0, 1]
    assert lookup(l2_adapter, keys[2:]) == [0, 1]
    assert l2_adapter.report_status()["locked_keys"] == 3

    buffers = memory_objects(4)
    assert load(l2_adapter, keys, buffers) == [0, 1, 2, 3], "an object whose lock was dropped is fetched again"
    assert same_contents(buffers, objects)

    # Tasks beyond the limit fail immediately.
    monkeypatch.setattr(module, "_MAX_TASKS", 0)
    assert not store(l2_adapter, keys, objects).is_successful()
    assert lookup(l2_adapter, keys) == []


def test_node_killed_and_restarted(adapter: Any, node: Node) -> None:
    l2_adapter = adapter()
    keys = object_keys(3, seed=6)
    objects = memory_objects(3, seed=6)
    assert store(l2_adapter, keys, objects).is_successful()
    ns = next(iter(l2_adapter._namespaces.values()))
    l2_adapter._client.demote(ns, [key.chunk_hash for key in keys])
    eventually(
        "pages on disk",
        lambda: set(l2_adapter._client.lookup(ns, [k.chunk_hash for k in keys]).tiers) == {kvtier.Tier.NVME},
    )
    assert lookup(l2_adapter, keys) == [0, 1, 2]

    node.kill()
    eventually("the leases to end after the node exits", lambda: load(l2_adapter, keys, memory_objects(3)) == [])
    assert not store(l2_adapter, object_keys(1, seed=7), memory_objects(1, seed=7)).is_successful()
    eventually("the disconnect", lambda: not l2_adapter._client.attached)
    assert lookup(l2_adapter, keys) == []

    l2_adapter.submit_unlock(keys)
    assert not l2_adapter.report_status()["is_healthy"]
    node.start()
    l2_adapter._client.wait_ready(10)
    buffers = memory_objects(3)
    assert lookup(l2_adapter, keys) == [0, 1, 2]
    assert load(l2_adapter, keys, buffers) == [0, 1, 2]
    assert same_contents(buffers, objects)


def test_storage_manager_stores_and_prefetches(node: Node) -> None:
    """Objects evicted from LMCache's memory are prefetched back by its own controllers."""
    config = StorageManagerConfig(
        L1ManagerConfig(L1MemoryManagerConfig(64 << 20, use_lazy=False, shm_name="")),
        EvictionConfig("LRU"),
        L2AdaptersConfig([plugin_config(node)]),
    )
    manager = StorageManager(config)

    try:
        # Write four objects and wait for the store controller to copy them to the node.
        desc = MemoryLayoutDesc([SHAPE], [DTYPE])
        keys = object_keys(4, seed=8)
        reserved = manager.reserve_write(keys, desc)
        assert len(reserved) == 4
        want = memory_objects(4, seed=8)
        for key, content in zip(keys, want, strict=True):
            reserved[key].tensor.copy_(content.tensor)
        manager.finish_write(keys, l1_owners_of(reserved))
        ((_, l2),) = manager.l2_adapters()
        deadline = time.monotonic() + 20
        while l2.get_usage().total_bytes_used < 4 * want[0].get_size():
            assert time.monotonic() < deadline, "the store controller did not store the objects in time"
            time.sleep(0.01)

        # Empty LMCache's own memory.
        deadline = time.monotonic() + 20
        while len(manager.unsafe_read(keys)) and time.monotonic() < deadline:
            manager.delete_l1_keys(keys)
            if manager.get_l1_usage()[0] == 0:
                break
            time.sleep(0.01)
        assert manager.get_l1_usage()[0] == 0

        # A prefetch finds the four objects, but not a fifth that was never stored.
        missing = object_keys(1, seed=9)
        spec = PrefetchTaskSpec([GroupedObjectKeys([*keys, *missing], 0, desc)])
        handle = manager.submit_prefetch_task(spec)
        assert manager.wait_prefetch_status(handle, 20)
        result = manager.query_prefetch_status(handle)
        assert result is not None
        assert sorted(result.l2_hit_cells[0].get_indices_list()) == [0, 1, 2, 3]
        with manager.read_prefetched_results(keys) as objects:
            assert objects is not None
            assert all(torch.equal(a.tensor, b.tensor) for a, b in zip(objects, want, strict=True))
            want[0].tensor.neg_()
            assert not torch.equal(objects[0].tensor, want[0].tensor), "control: different pages must compare unequal"
        manager.finish_read_prefetched(keys)
        assert manager.report_status()
    finally:
        manager.close()


def test_token_from_environment_and_failure_warnings(adapter: Any, tenant_node: Node, failures: Any) -> None:
    l2_adapter = adapter(endpoint=f"unix://{tenant_node.socket}")
    keys = object_keys(2, seed=90)
    assert store(l2_adapter, keys, memory_objects(2, seed=90)).is_successful()
    assert (l2_adapter._client.tenant, failures()) == ("chat", [])

    tenant_node.kill()
    for _ in range(2):
        assert load(l2_adapter, keys, memory_objects(2)) == []
        assert not store(l2_adapter, keys, memory_objects(2)).is_successful()
    assert failures() == ["load", "store"]


def test_invalid_config_and_interface_are_rejected(adapter: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    from kvtier.lmcache import check_interface

    for params, message in (({"endpoint": "tcp://x"}, "unix://"), ({"endpont": "x"}, "unknown keys")):
        with pytest.raises(kvtier.InvalidError, match=message):
            adapter(**params)

    # Simulate releases with a new abstract method, a removed field and a removed module.
    future_adapter = type("Newer", (), {"__abstractmethods__": frozenset({"teleport"})})
    with pytest.raises(kvtier.IncompatibleError, match=r"teleport.*works with LMCache"):
        check_interface(future_adapter)

    from lmcache.v1.distributed import api

    fields = [name for name in api.ObjectKey.__dataclass_fields__ if name != "cache_salt"]
    monkeypatch.setattr(api, "ObjectKey", dataclasses.make_dataclass("ObjectKey", fields))
    with pytest.raises(kvtier.IncompatibleError, match=r"no cache_salt in ObjectKey; .*LMCache 0\.5"):
        adapter()

    monkeypatch.undo()
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "kvtier.lmcache")
        patch.setitem(sys.modules, "lmcache.v1.platform.event_notifier", None)
        with pytest.raises(kvtier.IncompatibleError, match=r"event_notifier.*works with LMCache 0\.5"):
            importlib.import_module("kvtier.lmcache")

    l2_adapter = adapter()
    l2_adapter.close()
    l2_adapter.close()
    assert not l2_adapter._client.attached


def test_example(node: Node, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """A second process finds the chunks stored by this one."""
    examples = ROOT / "examples"
    monkeypatch.syspath_prepend(str(examples))
    monkeypatch.setattr(sys, "argv", ["lmcache_prefix.py", "--socket", node.socket])
    import lmcache_prefix

    lmcache_prefix.main()
    assert "0 of 8 chunks" in capsys.readouterr().out
    args = [sys.executable, str(examples / "lmcache_prefix.py"), "--socket", node.socket]
    result = subprocess.run(args, capture_output=True, text=True, timeout=600)
    assert "8 of 8 chunks" in result.stdout, result.stderr[-3000:]


def test_stores_name_their_parents(adapter: Any, parents: dict[bytes, bytes]) -> None:
    l2_adapter = adapter()
    first, second = object_keys(6, seed=90), object_keys(4, seed=91)
    assert lookup(l2_adapter, first) == lookup(l2_adapter, second) == []
    for keys in (first[:3] + second[:1], second[1:] + first[3:]):  # a task may combine several requests
        store(l2_adapter, keys, memory_objects(len(keys), seed=1))
    assert chain_lengths(parents) == [4, 6]
