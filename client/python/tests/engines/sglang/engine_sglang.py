"""Tests the storage backend through SGLang's factory, host pools and cache controller, which need no GPU."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
import types
from array import array
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest
import sglang_cpu  # noqa: F401  # isort: split
import torch
from conftest import chain_lengths, eventually, token_counts
from launcher import Node, Nodes
from servers import metric_total
from sglang.srt import runtime_context
from sglang.srt.disaggregation.decode_kvcache_offload_manager import DecodeKVCacheOffloadManager
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers.cache_controller import HiCacheController
from sglang.srt.managers.io_struct import FlushCacheReqInput
from sglang.srt.managers.req import Req
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.managers.scheduler_components import weight_updater
from sglang.srt.managers.scheduler_components.flush_wrapper import SchedulerFlushWrapper
from sglang.srt.managers.scheduler_components.pause_state import PauseState
from sglang.srt.mem_cache import hicache_storage
from sglang.srt.mem_cache.device_pool_info import KVBufferLayout, KVBuffers, MHABufferInfo
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorage,
    HiCacheStorageConfig,
)
from sglang.srt.mem_cache.pool_host.base import HostKVCache
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost
from sglang.srt.mem_cache.storage.backend_factory import StorageBackendFactory
from sglang.srt.mem_cache.utils import get_hash_str, get_storage_hash_str
from sglang.srt.model_executor.model_runner_components.weight_updater import WeightUpdater
from sglang.srt.model_executor.weight_checker import WeightChecker
from sglang.srt.model_loader import loader
from sglang.srt.sampling.sampling_params import SamplingParams
from test_checkpoint import clock_tick
from test_session_tracker import start_two_nodes

import kvtier
import kvtier.sglang.keys as sglang_keys
from kvtier.sglang import callers
from kvtier.sglang import weights as weight_updates

PAGE = 16
PAGES = 24
LAYERS = 3
HEADS = 2
DIM = 32
LAYOUTS = ("page_first", "page_first_direct", "layer_first", "page_head")
STRICT = {"fail_on_untested_version": True}


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(nvme="256MiB", ram="512MiB", flush_after="50ms", http_listen="127.0.0.1:0")
    factory.close()


def pool(layout: str, dtype: torch.dtype = torch.float16) -> Any:
    """Create an SGLang host pool for grouped-query attention, with random contents."""
    device_buffers = [torch.zeros(PAGE, HEADS, DIM, dtype=dtype) for _ in range(2 * LAYERS)]
    pointers = [
        torch.tensor([t.data_ptr() for t in half], dtype=torch.uint64)
        for half in (device_buffers[:LAYERS], device_buffers[LAYERS:])
    ]
    info = MHABufferInfo(
        buffers=KVBuffers(
            k=tuple(device_buffers[:LAYERS]),
            v=tuple(device_buffers[LAYERS:]),
            k_data_ptrs=pointers[0],
            v_data_ptrs=pointers[1],
            layout=KVBufferLayout.NHD,
        ),
        page_size=PAGE,
        head_num=HEADS,
        head_dim=DIM,
        v_head_dim=DIM,
        dtype=dtype,
        device=torch.device("cpu"),
    )
    host_pool = MHATokenToKVPoolHost(
        info,
        0,
        0,
        PAGE,
        layout,
        pin_memory=False,
        device_capacity_tokens=PAGE,
        start_layer=0,
        end_layer=LAYERS,
        host_token_capacity=PAGE * PAGES,
    )
    host_pool.kv_buffer.copy_(
        torch.randn(host_pool.kv_buffer.shape, generator=torch.Generator().manual_seed(1)).to(dtype)
    )
    return host_pool


def config(node: Node, zero_copy: bool, **changes: Any) -> HiCacheStorageConfig:
    """Return a storage config for the node. changes["extra"] overrides keys of the extra config."""
    extra = {
        "backend_name": "kvtier",
        "module_path": "kvtier.sglang",
        "class_name": "KvtierHiCache",
        "interface_v1": int(zero_copy),
        "endpoint": f"unix://{node.socket}",
        "stall_timeout": 20,
        "staging_bytes": 1 << 20,
        **changes.pop("extra", {}),
    }
    settings: dict[str, Any] = {
        "tp_rank": 0,
        "tp_size": 1,
        "pp_rank": 0,
        "pp_size": 1,
        "attn_cp_rank": 0,
        "attn_cp_size": 1,
        "is_mla_model": False,
        "enable_storage_metrics": False,
        "is_page_first_layout": True,
        "model_name": "org/model",
        "extra_config": extra,
    }
    return HiCacheStorageConfig(**{**settings, **changes})


@pytest.fixture
def backend(node: Node) -> Iterator[Any]:
    """Create backends the way SGLang does: call the factory, then register the pool."""
    backends: list[Any] = []

    def make(host: Any, zero_copy: bool = True, on: Node = node, **changes: Any) -> Any:
        storage = StorageBackendFactory.create_backend("dynamic", config(on, zero_copy, **changes), host)
        backends.append(storage)
        storage.register_mem_pool_host(host)
        storage._client.wait_ready(5)
        return storage

    yield make
    for storage in backends:
        storage.close()


def keys(pages: int, seed: int) -> list[str]:
    """Return SGLang's own hashes for a random prompt of the given number of pages."""
    ids = torch.randint(0, 50_000, (pages * PAGE,), generator=torch.Generator().manual_seed(seed)).tolist()
    return get_storage_hash_str(ids, None, page_size=PAGE)


def indices(pages: list[int]) -> torch.Tensor:
    """Return the token indices that the given pages occupy in a host pool."""
    return torch.cat([torch.arange(page * PAGE, (page + 1) * PAGE) for page in pages])


def page_of(host: Any, page: int) -> torch.Tensor:
    """Return a copy of one page of a host pool."""
    return host.get_data_page(page * PAGE, flat=True).clone()


def fake_controller(storage: Any, host: Any) -> Any:
    """Return a stub with the fields that the controller's transfer functions read."""
    return types.SimpleNamespace(storage_backend=storage, storage_host_pool=host, page_size=PAGE)


def fake_operation() -> Any:
    return types.SimpleNamespace(request_id="r", is_terminated=lambda: False)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("zero_copy", [True, False])
def test_backup_and_prefetch_as_the_controller_does(backend: Any, layout: str, zero_copy: bool) -> None:
    host = pool(layout)
    storage = backend(host, zero_copy, model_name=f"round/{layout}/{zero_copy}")
    assert isinstance(storage, HiCacheStorage)
    hashes = keys(8, seed=1)
    source = list(range(8))
    target = list(range(12, 20))
    want = [page_of(host, page) for page in source]
    assert storage.batch_exists(hashes) == 0

    controller = fake_controller(storage, host)
    save = HiCacheController._page_set_zero_copy if zero_copy else HiCacheController._generic_page_set
    load = HiCacheController._page_get_zero_copy if zero_copy else HiCacheController._generic_page_get
    assert save(controller, hashes, indices(source)) is True
    assert storage.batch_exists(hashes) == 8
    assert storage.batch_exists(hashes[:5]) == 5
    assert load(controller, fake_operation(), hashes, indices(target)) == 8

    for page, content in zip(target, want, strict=True):
        assert torch.equal(page_of(host, page), content)
    other = keys(3, seed=2)
    assert storage.batch_exists(other + hashes) == 0
    assert load(controller, fake_operation(), [*hashes[:2], *other], indices(target[:5])) == 2, (
        "loading stops at the first miss"
    )


@pytest.mark.parametrize("zero_copy", [True, False])
def test_controller_hit_query(backend: Any, zero_copy: bool) -> None:
    host = pool("page_first")
    storage = backend(host, zero_copy, model_name=f"query/{zero_copy}")
    ids = torch.randint(0, 50_000, (10 * PAGE,), generator=torch.Generator().manual_seed(3)).tolist()
    hashes = get_storage_hash_str(ids, None, page_size=PAGE)
    controller = fake_controller(storage, host)
    save = HiCacheController._page_set_zero_copy if zero_copy else HiCacheController._generic_page_set
    save(controller, hashes[:6], indices(list(range(6))))
    query = types.SimpleNamespace(last_hash=None, token_ids=ids, prefix_keys=None)
    assert HiCacheController._storage_hit_query(controller, query) == (hashes[:6], 6 * PAGE)


@pytest.mark.parametrize(("servers", "is_replicated"), [(2, True), (1, True), (2, False)])
def test_replicated_pages_on_several_servers_need_a_cluster(
    backend: Any, caplog: pytest.LogCaptureFixture, servers: int, is_replicated: bool
) -> None:
    with runtime_context.get_context().override_server_args(model_path="org/none", tp_size=2, nnodes=servers):
        backend(pool("page_first"), tp_size=2, is_mla_model=is_replicated)
    assert ("do not share one cache" in caplog.text) == (servers > 1 and is_replicated)


def test_ranks_count_each_token_once(backend: Any, node: Node) -> None:
    hashes = keys(10, seed=77)
    for rank in range(2):
        storage = backend(pool("page_first"), model_name="counted", tp_rank=rank, tp_size=2)
        assert all(storage.batch_set_v1(hashes[:4], indices([0, 1, 2, 3])))
        assert storage.batch_exists(hashes) == 4
        assert all(storage.batch_get_v1(hashes[:4], indices([4, 5, 6, 7])))
    assert token_counts(node, "counted") == (4 * PAGE, 10 * PAGE)


@pytest.mark.parametrize(("extra", "loaded"), [({}, 4), ({"prefill_rate": PAGE}, 1)])
def test_only_a_configured_prefill_rate_lets_the_node_decline_a_batch(
    backend: Any, monkeypatch: pytest.MonkeyPatch, extra: dict[str, int], loaded: int
) -> None:
    storage = backend(pool("page_first"), model_name=f"declined/{loaded}", extra=extra)
    hashes = keys(4, seed=3)
    assert all(storage.batch_set_v1(hashes, indices([0, 1, 2, 3])))
    admit_load = mock.Mock(return_value=kvtier.types.Admission(declined=True, admitted_blocks=1, forecast=60))
    monkeypatch.setattr(storage._client, "admit_load", admit_load)

    assert storage.batch_get_v1(hashes, indices([4, 5, 6, 7])) == [True] * loaded + [False] * (4 - loaded)
    assert [call.kwargs["max_wait"] for call in admit_load.call_args_list] == ([4] if extra else [])


def test_single_keys(backend: Any) -> None:
    host = pool("page_first")
    storage = backend(host, zero_copy=False, model_name="single")
    (key,) = keys(1, seed=4)
    value = page_of(host, 0)
    assert storage.get(key) is None
    assert not storage.exists(key)
    assert storage.set(key, value)
    assert storage.set(key, value), "storing an existing key succeeds"
    assert storage.exists(key)
    assert torch.equal(storage.get(key), value)

    target = torch.zeros_like(value)
    assert storage.get(key, target) is target
    assert torch.equal(target, value)
    assert storage.get(key, torch.zeros(3)) is None, "a destination of the wrong size is a miss"
    assert not storage.set(key[::-1], value[:-1]), "a value of the wrong size is rejected"
    assert not storage.batch_set([key], None)
    assert not storage.set("a key that is not a hex hash", value)


def test_nothing_is_shared_between_models_types_layouts_and_ranks(backend: Any) -> None:
    host = pool("page_first")
    later_stage = pool("page_first")
    later_stage.start_layer = 1
    hashes = keys(4, seed=5)
    storage = backend(host, model_name="apart")
    assert all(storage.batch_set_v1(hashes, indices([0, 1, 2, 3])))

    others = {
        "model": backend(host, model_name="apart-2"),
        "rank": backend(host, model_name="apart", tp_rank=1, tp_size=2),
        "size": backend(host, model_name="apart", tp_size=2),
        "stage": backend(host, model_name="apart", pp_size=2),
        "first layer": backend(later_stage, model_name="apart"),
        "layout": backend(pool("page_first_direct"), model_name="apart"),
        "type": backend(pool("page_first", torch.bfloat16), model_name="apart"),
        "salt": backend(host, model_name="apart", extra={"salt": "x"}),
        "revision": backend(host, model_name="apart", extra={"revision": "2"}),
        "interface": backend(host, zero_copy=False, model_name="apart"),
    }

    for difference, other in others.items():
        assert other.batch_exists(hashes) == 0, difference
        if difference in ("layout", "type"):
            assert other.batch_get_v1(hashes, indices([0, 1, 2, 3])) == [False] * 4, difference
    assert backend(host, model_name="apart").batch_exists(hashes) == 4


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """Simulate starting a new engine with the given settings in this process."""
    overrides: list[Any] = []

    def start(**settings: Any) -> Any:
        while overrides:
            overrides.pop().restore()
        engine_id = os.urandom(4).hex()
        monkeypatch.setattr(sglang_keys, "_engine_id", lambda: engine_id)
        monkeypatch.setattr(sglang_keys, "_clear_count", 0)
        monkeypatch.setattr(weight_updates, "_state", weight_updates._State())
        overrides.append(runtime_context.get_context().override_server_args(**{"model_path": "org/none", **settings}))
        overrides[0].install()
        return runtime_context.get_context()

    yield start
    while overrides:
        overrides.pop().restore()


def fake_updater() -> Any:
    """Return what WeightUpdater's methods need, with a model that has no weights."""
    return types.SimpleNamespace(weight_scope=contextlib.nullcontext, get_model=torch.nn.Module, device="cpu")


def update_weights(kind: str) -> None:
    """Run one of SGLang's updates without a version or a flush. Loads fail, as they may after some writes."""
    runner = mock.MagicMock(**{"weight_updater.load_rejection.return_value": None})
    for method in ("update_weights_from_disk", "update_weights_from_ipc", "update_weights_from_tensor"):
        getattr(runner.weight_updater, method).return_value = False, "failed"
    runner.weight_updater.load_weights_from_distributed.return_value = False, "failed"
    worker = mock.MagicMock(**{"weight_update_runners.return_value": [("target", runner)]})

    with mock.patch.multiple(weight_updater, get_parallel=mock.DEFAULT, control_request_barrier=mock.DEFAULT):
        manager = weight_updater.SchedulerWeightUpdaterManager(
            **dict.fromkeys(("memory_saver_adapter", "flush_cache", "is_fully_idle", "scheduler"), mock.MagicMock()),
            tp_worker=worker,
            draft_worker=None,
            _session=mock.Mock(),
            offload_tags={"weights"},
            stashed_model_static_state={"buffers": []},
        )
        if kind == "version":
            runtime_context.get_context().override("test", weight_version="2")
        elif kind == "session":  # a peer writes the weights by RDMA in between
            WeightUpdater.begin_weight_update(fake_updater())
            WeightUpdater.end_weight_update(fake_updater(), run_post_load=False)
        elif kind == "release":
            manager.resume_memory_occupation(types.SimpleNamespace(tags=["weights"]))
        elif kind == "reset":
            WeightChecker._reset_tensors(mock.MagicMock())
        else:
            getattr(manager, f"update_weights_from_{kind}")(mock.MagicMock(selector="all"))


def test_clear_hides_pages_from_all_ranks(backend: Any, engine: Any) -> None:
    engine()
    host = pool("page_first")
    hashes = keys(4, seed=50)
    storage = backend(host, model_name="cleared")
    assert all(storage.batch_set_v1(hashes, indices([0, 1, 2, 3])))

    storage.clear()
    assert storage.batch_exists(hashes) == 0
    assert storage.batch_get_v1(hashes, indices([0, 1, 2, 3])) == [False] * 4
    assert all(storage.batch_set_v1(hashes[:2], indices([2, 3])))
    assert backend(host, model_name="cleared").batch_exists(hashes) == 2, "a re-created backend keeps the salt"
    engine()
    assert storage.batch_exists(hashes) == 4, "an engine that was not cleared still hits"


@pytest.mark.parametrize("update", ["version", "disk", "ipc", "tensor", "distributed", "session", "release", "reset"])
def test_weight_update_hides_old_pages(backend: Any, engine: Any, update: str) -> None:
    context = engine(enable_memory_saver=True)
    host = pool("page_first")
    hashes = keys(2, seed=52)
    storage = backend(host, model_name=f"updated/{update}")
    assert storage.batch_set_v1(hashes, indices([0, 1])) == [True] * 2

    context.override("test", schedule_policy="fcfs")
    assert storage.batch_exists(hashes) == 2, "unrelated overrides keep the pages"
    update_weights(update)
    assert storage.batch_exists(hashes) == 0
    assert storage.batch_set_v1(hashes, indices([0, 1])) == [False] * 2, "stores fail until the cache is flushed"

    host.clear()  # SGLang calls this when it flushes its cache
    assert storage.batch_exists(hashes) == 0
    assert storage.batch_set_v1(hashes[:1], indices([2])) == [True]
    assert storage.batch_exists(hashes) == 1
    engine()
    assert storage.batch_exists(hashes) == 2, "an engine with the old weights still hits"


@pytest.mark.parametrize("has_request", [False, True])
def test_nothing_is_cached_while_an_update_is_open(backend: Any, engine: Any, has_request: bool) -> None:
    engine()
    host, hashes = pool("page_first"), keys(1, seed=53)
    storage = backend(host, model_name="open update")
    WeightUpdater.begin_weight_update(fake_updater())
    host.clear()
    if has_request:
        assert storage.batch_set_v1(hashes, indices([0])) == [False]
    WeightUpdater.end_weight_update(fake_updater(), run_post_load=False)
    assert storage.batch_set_v1(hashes, indices([0])) == [not has_request]


def test_backend_that_is_attached_at_runtime_shares_nothing(backend: Any, engine: Any) -> None:
    engine()
    host, hashes = pool("page_first"), keys(1, seed=54)
    assert all(backend(host, model_name="late").batch_set_v1(hashes, indices([0])))
    attached = []
    scheduler = mock.MagicMock(**{"tree_cache.attach_storage_backend": lambda **_: attach()})

    def attach() -> tuple[bool, str]:
        attached.append(backend(host, model_name="late"))
        return False, ""

    Scheduler.attach_hicache_storage_wrapped(scheduler, mock.MagicMock())
    assert attached[0].batch_exists(hashes) == 0


def test_decode_offload_is_fenced_by_its_request(backend: Any, engine: Any, node: Node) -> None:
    engine()
    storage = backend(pool("page_first"), model_name="decode")
    manager = types.SimpleNamespace(page_size=PAGE, cache_controller=types.SimpleNamespace(get_hash_str=get_hash_str))

    def offload(request: Req) -> list[bool]:
        hashes = DecodeKVCacheOffloadManager._compute_prefix_hash(manager, request, request.origin_input_ids)
        return list(storage.batch_set_v1(hashes, indices([0])))

    old = Req("old", "", array("q", [1] * PAGE), SamplingParams())
    assert offload(old) == [True]
    before = storage._client.latest_purge()
    node.purge()
    eventually("the purge to be announced", lambda: storage._client.latest_purge() > before)
    assert offload(Req("new", "", array("q", [2] * PAGE), SamplingParams())) == [True]
    assert offload(old) == [False]


@pytest.mark.parametrize(("mode", "requested", "transferred"), [("prefill", 2 * PAGE, 0), ("decode", 0, PAGE)])
@pytest.mark.parametrize("first_mode", ["prefill", "decode"])
def test_loads_of_a_decode_engine_are_transfers(
    backend: Any, engine: Any, node: Node, first_mode: str, mode: str, requested: int, transferred: int
) -> None:
    def totals() -> list[int]:
        return [metric_total(node, f"kvtier_cache_{name}_tokens_total") for name in ("requested", "transferred")]

    context = engine(disaggregation_mode=first_mode)
    storage = backend(pool("page_first"), model_name=f"counts of {first_mode} and {mode}")
    context.override("role_switch.flip", disaggregation_mode=mode)  # as /pd_role_switch does
    stored, absent = "a" * 64, "b" * 64
    assert storage.batch_set_v1([stored], indices([0])) == [True]
    before = totals()
    assert storage.batch_exists([stored, absent]) == 1
    assert storage.batch_get_v1([stored], indices([1])) == [True]
    assert totals() == [before[0] + requested, before[1] + transferred]


def test_hash_algorithm_names_what_token_queries_cannot_reproduce(engine: Any, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"video_token_id": 8, "eos_token_id": 2, "x": {"image_token_index": 7}}')
    engine(model_path=str(tmp_path))
    assert sglang_keys.identify("").hash_algorithm == "sglang/sha256/media=7,8"
    engine(elastic_ep_backend="mooncake")
    assert sglang_keys.identify("").hash_algorithm != kvtier.hashing.SGLANG


def test_ranks_agree_on_salt_after_clear() -> None:
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        first, second = (sglang_keys._engine_id.__wrapped__() for _ in range(2))
        assert first == second
    finally:
        torch.distributed.destroy_process_group()
    assert sglang_keys._engine_id.__wrapped__() != first


@pytest.fixture
def engine_hits(backend: Any, engine: Any) -> Callable[..., bool]:
    """A function that reports whether an engine with the given settings hits, then stores the page."""
    host = pool("page_first")
    hashes = keys(1, seed=51)

    def hits(**settings: Any) -> bool:
        engine(**settings)
        storage = backend(host, model_name="chat")
        is_hit: bool = storage.batch_exists(hashes) == 1
        assert storage.batch_set_v1(hashes, indices([0])) == [True]
        return is_hit

    return hits


@pytest.fixture
def started_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make engines appear to start after the test has written its files."""
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: time.time() + 1)


@pytest.mark.usefixtures("started_later")
def test_changed_weights_under_same_name_miss(backend: Any, engine_hits: Any, tmp_path: Path) -> None:
    """With a served model name, the checkpoint path comes from SGLang's arguments."""
    host = pool("page_first")
    hashes = keys(2, seed=51)
    weights = tmp_path / "model.safetensors"
    weights.write_bytes(b"1" * 10_000)
    by_path = {"model_name": str(tmp_path)}
    assert all(backend(host, **by_path).batch_set_v1(hashes, indices([0, 1])))
    assert backend(host, **by_path).batch_exists(hashes) == 2

    weights.write_bytes(b"2" * 10_000)
    assert backend(host, **by_path).batch_exists(hashes) == 0
    assert [engine_hits(model_path=str(tmp_path)) for _ in range(2)] == [False, True]
    weights.write_bytes(b"3" * 10_000)
    assert not engine_hits(model_path=str(tmp_path))


def test_weights_modified_after_start_are_not_shared(engine_hits: Any, tmp_path: Path) -> None:
    """The engine may have loaded the previous version of the file, so it must not share pages."""
    assert [engine_hits(model_path=__file__) for _ in range(2)] == [False, True]
    (tmp_path / "model.safetensors").write_bytes(b"1" * 10_000)
    assert [engine_hits(model_path=str(tmp_path)) for _ in range(2)] == [False, False]


@pytest.mark.parametrize("setting", ["model_path", "speculative_draft_model_path", "lora_paths", "kt_weight_path"])
def test_symlink_that_moves_during_startup_is_not_shared(
    engine_hits: Any, setting: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    for release in "12":
        (tmp_path / release).mkdir()
        (tmp_path / release / "model.safetensors").write_text(release * 10_000)
    current = tmp_path / "current"
    current.symlink_to("2")
    adapters = {"enable_lora": True, "lora_paths": [LoRARef("id", "a", str(current))]}
    settings = adapters if setting == "lora_paths" else {setting: str(current)}
    started = clock_tick(tmp_path)
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: started)
    assert [engine_hits(**settings) for _ in range(2)] == [False, True]

    current.unlink()
    current.symlink_to("2")  # the engine may have loaded release 1 in between
    assert [engine_hits(**settings) for _ in range(2)] == [False, False]
    assert f"{current} was modified after this engine started" in caplog.text


def test_source_of_a_loader_is_in_the_namespace(engine_hits: Any) -> None:
    seed = {"load_format": "remote_instance", "remote_instance_weight_loader_seed_instance_ip": "10.0.0.1"}
    settings: list[dict[str, Any]] = [
        {},
        seed,
        seed | {"remote_instance_weight_loader_seed_instance_ip": "10.0.0.2"},
        seed | {"remote_instance_weight_loader_seed_instance_service_port": 1},
        seed | {"modelexpress_config": '{"url": "a:1"}'},
        {"load_format": "pt"},
        {"load_format": "sharded_state"},
        {"load_format": "sharded_state", "model_loader_extra_config": '{"pattern": "b-{rank}-{part}"}'},
        {"load_format": "presharded", "model_loader_extra_config": '{"presharded_path": "/a"}'},
        {"load_format": "presharded", "model_loader_extra_config": '{"presharded_path": "/b"}'},
        {"load_format": "of a plugin"},
        {"speculative_draft_load_format": "dummy"},
        {"modelopt_checkpoint_restore_path": __file__},
    ]
    found = [[engine_hits(model_path="org/loaders", **overrides) for overrides in settings] for _ in range(2)]
    assert found == [[False] * len(settings), [True] * len(settings)]
    threads = '{"num_threads": 2}'
    assert engine_hits(model_path="org/loaders", load_format="safetensors", model_loader_extra_config=threads)


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Give new backends a scheduler with this model."""
    module = torch.nn.Linear(4, 4).requires_grad_(False)
    worker = types.SimpleNamespace(weight_update_runners=lambda: [("draft", types.SimpleNamespace(model=module))])
    manager = types.SimpleNamespace(offload_tags=set())
    scheduler = types.SimpleNamespace(tp_worker=None, draft_worker=worker, weight_updater=manager, forward_ct=0)
    monkeypatch.setattr(callers, "scheduler", lambda: scheduler)
    return module


@pytest.mark.parametrize(
    "settings",
    [
        {"load_format": "remote_instance", "model_path": __file__},
        {"weight_cache_mode": "client", "model_path": __file__},
        {"load_format": "runai_streamer", "model_path": "s3://bucket/model"},
    ],
)
def test_source_that_serves_other_weights_misses(engine_hits: Any, model: Any, settings: Any) -> None:
    assert [engine_hits(**settings) for _ in range(2)] == [False, True]
    model.bias[0] += 1
    assert not engine_hits(**settings)


def test_model_that_loads_other_files_misses_when_they_change(engine_hits: Any, model: Any) -> None:
    model.allow_patterns_overrides = ["transformer/*.safetensors"]
    assert [engine_hits(model_path=__file__) for _ in range(2)] == [False, True]
    model.bias[0] += 1
    assert not engine_hits(model_path=__file__)


def test_released_weights_are_not_read(backend: Any, engine: Any, model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    engine()
    host, hashes = pool("page_first"), keys(1, seed=55)
    storage = backend(host, model_name="released")
    assert storage.batch_set_v1(hashes, indices([0])) == [True]

    released = callers.scheduler().weight_updater.offload_tags
    released.add("weights")
    with monkeypatch.context() as patch:
        patch.setattr(model, "named_parameters", lambda: pytest.fail("read unmapped memory"))
        host.clear()
        PauseState().resume()
    released.clear()
    PauseState().resume()
    assert storage.batch_exists(hashes) == 1


def test_decode_offload_notices_a_write_at_a_flush(backend: Any, engine: Any, model: Any) -> None:
    """SGLang does not clear the host pool of a decode engine's offloading."""
    engine(disaggregation_decode_enable_offload_kvcache=True)
    storage = backend(pool("page_first"), model_name="decode writes")
    flushes = SchedulerFlushWrapper(flush_cache=lambda: True, is_fully_idle=lambda: True, send_output=print)
    for is_written in (False, True):
        model.bias[0] += is_written
        assert flushes.handle(FlushCacheReqInput()).success
        assert storage.batch_set_v1(keys(1, seed=57), indices([0])) == [not is_written]


def test_update_that_flushes_before_it_ends_keeps_caching(backend: Any, engine: Any, model: Any) -> None:
    engine()
    host, hashes = pool("page_first"), keys(1, seed=56)
    storage = backend(host, model_name="flushed early")
    WeightUpdater.begin_weight_update(fake_updater())
    model.bias[0] += 1
    host.clear()
    WeightUpdater.end_weight_update(fake_updater(), run_post_load=False)
    PauseState().resume()
    assert storage.batch_set_v1(hashes, indices([0])) == [True]


@pytest.mark.parametrize("request_between", ["none", "step", "lookup"])
@pytest.mark.parametrize("update", ["version", "disk", "ipc", "tensor", "distributed", "session", "release", "write"])
def test_flush_before_an_update_counts_unless_a_request_follows_it(
    backend: Any, engine: Any, model: Any, update: str, request_between: str
) -> None:
    """This is slime's order: pause, flush, update without a flush, and continue."""
    engine(enable_memory_saver=True)
    host, hashes = pool("page_first"), keys(1, seed=58)
    storage = backend(host, model_name=f"slime/{update}/{request_between}")
    assert storage.batch_set_v1(hashes, indices([0])) == [True]

    for _ in range(2):
        host.clear()
        callers.scheduler().forward_ct += request_between == "step"  # a short prompt never reaches the backend
        if request_between == "lookup":  # a paused engine still loads the pages of new requests
            storage.batch_exists(hashes)
        model.bias[0] += 1
        if update != "write":
            update_weights(update)
        PauseState().resume()

        callers.scheduler().forward_ct += 1
        assert storage.batch_exists(hashes) == 0
        assert storage.batch_set_v1(hashes, indices([0])) == [request_between == "none"]
        assert storage.batch_exists(hashes) == (request_between == "none")


@pytest.mark.parametrize("is_announced", [False, True])
def test_flush_before_a_write_counts_only_if_all_ranks_know_of_it(
    backend: Any, engine: Any, model: Any, tmp_path: Path, is_announced: bool
) -> None:
    engine()
    host = pool("page_first")
    storage = backend(host, model_name="several ranks")
    weight_updates._state.store = torch.distributed.FileStore(str(tmp_path / "store"), 1)
    host.clear()
    model.bias[0] += 1
    if is_announced:
        update_weights("disk")
    PauseState().resume()
    assert storage.batch_set_v1(keys(1, seed=60), indices([0])) == [is_announced]


@pytest.mark.parametrize("mode", ["null", "prefill", "decode", "no scheduler"])
def test_flush_before_an_update_does_not_count_if_the_cache_can_fill_unseen(
    backend: Any, engine: Any, model: Any, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    if mode == "no scheduler":
        monkeypatch.setattr(callers, "scheduler", lambda: None)
    engine(disaggregation_mode="null" if mode == "no scheduler" else mode)
    host = pool("page_first")
    storage = backend(host, model_name=f"unseen/{mode}")
    host.clear()
    update_weights("disk")
    PauseState().resume()
    assert storage.batch_set_v1(keys(1, seed=61), indices([0])) == [mode in ("null", "prefill")]
    host.clear()
    assert storage.batch_set_v1(keys(1, seed=62), indices([0])) == [True]


def test_step_during_an_open_update_needs_a_flush(backend: Any, engine: Any, model: Any) -> None:
    engine()
    host = pool("page_first")
    storage = backend(host, model_name="step in update")
    host.clear()
    WeightUpdater.begin_weight_update(fake_updater())
    callers.scheduler().forward_ct += 1
    WeightUpdater.end_weight_update(fake_updater(), run_post_load=False)
    assert storage.batch_set_v1(keys(1, seed=59), indices([0])) == [False]


@pytest.mark.usefixtures("started_later")
def test_settings_that_change_pages_are_in_the_namespace(
    engine_hits: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    scales = tmp_path / "scales.json"
    yarn_rope = '{"rope_scaling": {"rope_type": "yarn", "factor": 4.0}}'
    scales.write_text("1")
    settings: list[dict[str, Any]] = [
        {},
        {"kv_cache_dtype": "fp8_e4m3"},
        {"kv_cache_dtype": "fp8_e5m2"},
        {"kv_cache_dtype": "fp8_e4m3", "quantization_param_path": str(scales)},
        {"dtype": "float16"},
        {"quantization": "fp8"},
        {"revision": "v2"},
        {"load_format": "dummy"},
        {"json_model_override_args": yarn_rope},
        {"json_model_override_args": yarn_rope.replace("yarn", "dynamic")},
        {"json_model_override_args": yarn_rope.replace("yarn", "dynamic"), "context_length": 999},
        {"mm_process_config": {"image": {"max_pixels": 999}}},
        {"image_processor_backend": "pil"},
        {"enable_precise_embedding_interpolation": True},
    ]
    found = [[engine_hits(model_path="org/none", **overrides) for overrides in settings] for _ in range(2)]
    assert found == [[False] * len(settings), [True] * len(settings)]
    assert engine_hits(model_path="org/none", context_length=999, schedule_policy="fcfs"), (
        "pages do not depend on these settings"
    )

    monkeypatch.setenv("SGLANG_RUN_ID", "2")
    monkeypatch.setenv("SGLANG_PORT", "2")
    assert engine_hits(model_path="org/none"), "pages do not depend on these variables"


@pytest.mark.parametrize(
    "name",
    [
        *("SGLANG_USE_HND_KVCACHE", "SGLANG_AITER_KV_CACHE_LAYOUT", "SGLANG_PP_LAYER_PARTITION"),
        *("SGLANG_DSV4_KV_LAYOUT", "SGLANG_MAMBA_SSM_DTYPE", "SGLANG_HUMMING_ONLINE_QUANT_CONFIG"),
        *("SGLANG_FP8_IGNORED_LAYERS", "SGLANG_FP4_IGNORED_LAYERS", "SGLANG_CPU_QUANTIZATION"),
        *("SGLANG_IMAGE_MAX_PIXELS", "SGLANG_RESIZE_RESAMPLE", "VIDEO_MAX_PIXELS"),
        *("SGLANG_IMAGE_TAG_TOKENS", "SGLANG_FP8_SUPPORT"),  # unknown ones
    ],
)
def test_variables_that_change_pages_are_in_the_namespace(engine: Any, monkeypatch: Any, name: str) -> None:
    engine()
    before = sglang_keys.identify("")
    monkeypatch.setenv(name, "1")
    assert sglang_keys.identify("") != before


@pytest.mark.parametrize(
    "name",
    [
        *("SGLANG_IMAGE_TAG", "SGLANG_FP8_SERVICE_HOST", "SGLANG_FP8_SERVICE_PORT", "SGLANG_FP8_SERVICE_PORT_HTTP"),
        *("SGLANG_INT4_PORT", "SGLANG_FP8_PORT_8000_TCP", "SGLANG_FP8_PORT_53_UDP_ADDR"),
        *("SGLANG_FP8_PORT_8000_TCP_PORT", "SGLANG_FP8_PORT_8000_TCP_PROTO"),
    ],
)
def test_injected_variables_are_not_in_the_namespace(engine: Any, monkeypatch: Any, name: str) -> None:
    engine()
    before = sglang_keys.identify("")
    monkeypatch.setenv(name, "1")
    assert sglang_keys.identify("") == before


@pytest.fixture
def identity_of(engine: Any, started_later: None, tmp_path: Path, monkeypatch: Any) -> Callable[..., tuple[str, str]]:
    """A function that returns the model and revision of an engine. "model" and "org/model" exist."""
    monkeypatch.chdir(tmp_path)
    for directory in ("model", *(f"models--org--model/snapshots/{digit * 40}" for digit in "01")):
        Path(directory).mkdir(parents=True)
        Path(directory, "model.safetensors").write_bytes(b"1" * 10_000)
    Path("models--org--model/refs").mkdir()
    Path("models--org--model/refs/main").write_text("0" * 40)

    def identify(path: str, served: str = "", adapter: str = "", revision: str | None = None) -> tuple[str, str]:
        adapters = [LoRARef(LoRARef.deterministic_id("a", adapter), "a", adapter)]
        settings = {"enable_lora": True, "lora_paths": adapters} if adapter else {}
        settings["revision"] = revision
        engine(model_path=path, served_model_name=served or path, download_dir=str(tmp_path), **settings)
        found = sglang_keys.identify("", f"{served or path}-dtype_float16")
        assert path in (found.model, *found.aliases)
        return found.model, found.revision

    return identify


def test_plain_engines_keep_their_identity(identity_of: Any) -> None:
    """See docs/reference/compatibility.md before changing one."""
    found = [identity_of("model"), identity_of("org/model"), identity_of("model", "chat", adapter="model")]
    assert found == [
        ("model", "f6986e319b4a65abe12696f8f3f237e7"),
        ("org/model", "0" * 40 + "+6181fbcc99f091e7a70d9cc6b1f5b999"),
        ("model", "2e2949cc40459b6c32f574875e2f6c24"),
    ]


def test_spelling_of_a_path_is_not_in_the_namespace(identity_of: Any) -> None:
    assert identity_of("model/.//", adapter="model/") == identity_of("model", adapter="model")


def test_snapshot_keeps_its_commit_and_shares_with_the_hub_name(identity_of: Any) -> None:
    found = set()
    for commit in ("0" * 40, "1" * 40):
        Path("models--org--model/refs/main").write_text(commit)
        path = os.path.abspath(f"models--org--model/snapshots/{commit}")
        assert identity_of(path) == identity_of(path, revision=commit) == identity_of("org/model", revision=commit)
        assert identity_of(path) == identity_of("org/model")
        found |= {identity_of(path, revision=revision) for revision in (None, "v1", "v2")}
    assert len(found) == 6
    assert identity_of("model", revision="0" * 40) == identity_of("model")


def test_hub_weights_are_read_from_hub_cache(engine_hits: Any, tmp_path: Path, monkeypatch: Any) -> None:
    cache = tmp_path / "models--org--model"
    (cache / "refs").mkdir(parents=True)
    for commit, revision in enumerate(("main", "v2")):
        (cache / "snapshots" / f"{commit:040x}").mkdir(parents=True)
        (cache / "snapshots" / f"{commit:040x}" / "model.safetensors").write_bytes(b"%d" % commit * 10_000)
        (cache / "refs" / revision).write_text(f"{commit:040x}")
    model = {"model_path": "org/model", "download_dir": str(tmp_path)}
    assert [engine_hits(**model), engine_hits(**model), engine_hits(**model, revision="v2")] == [False, True, False]
    (cache / "refs" / "main").write_text(f"{1:040x}")
    assert engine_hits(**model), "the branch now points to v2"

    # The branch moves again, after SGLang has loaded its old commit.
    (cache / "snapshots" / f"{0:040x}" / "model.safetensors").write_bytes(b"2" * 10_000)
    monkeypatch.setitem(loader._checkpoint_files, ("org/model", None), (str(cache / "snapshots" / f"{0:040x}"), ()))
    assert not engine_hits(**model)


@pytest.mark.usefixtures("started_later")
def test_retrained_adapter_misses(engine_hits: Any, tmp_path: Path) -> None:
    """SGLang's keys cover only an adapter's name and path, so the namespace must cover its weights."""
    (tmp_path / "adapter_model.safetensors").write_bytes(b"1" * 10_000)
    adapter = LoRARef(LoRARef.deterministic_id("a", str(tmp_path)), "a", str(tmp_path))
    settings = {"model_path": "org/none", "enable_lora": True, "lora_paths": [adapter]}
    assert [engine_hits(**settings) for _ in range(2)] == [False, True]
    (tmp_path / "adapter_model.safetensors").write_bytes(b"2" * 10_000)
    assert not engine_hits(**settings)


def test_lookup_of_a_long_prompt(backend: Any) -> None:
    storage = backend(pool("page_first"), model_name="long")
    hashes = [f"{i:064x}" for i in range((1 << 16) + 2)]
    assert all(storage.batch_set_v1([hashes[0], hashes[-1]], indices([0, 1])))
    assert storage.batch_exists(hashes) == 1
    assert storage.batch_exists([hashes[-1], *hashes[:-1]]) == 2


def test_latent_pages_are_written_by_one_rank(backend: Any) -> None:
    host = pool("page_first")
    hashes = keys(2, seed=6)
    first, second = (backend(host, model_name="latent", is_mla_model=True, tp_rank=r, tp_size=2) for r in (0, 1))
    assert second.batch_set_v1(hashes, indices([0, 1])) == [True, True]
    assert second.batch_exists(hashes) == 0, "rank 1 leaves the writing to rank 0"
    assert first.batch_set_v1(hashes, indices([0, 1])) == [True, True]
    assert second.batch_exists(hashes) == 2


def test_comparison_detects_damaged_page(backend: Any) -> None:
    """Negative control: the page comparison that the other tests rely on detects wrong bytes."""
    host = pool("page_first")
    storage = backend(host, model_name="damaged")
    hashes = keys(1, seed=7)
    want = page_of(host, 0)
    host.kv_buffer[0, 3].neg_()
    storage.batch_set_v1(hashes, indices([0]))
    assert storage.batch_get_v1(hashes, indices([5])) == [True]
    assert not torch.equal(page_of(host, 5), want)


def test_node_killed_restarted_and_absent(backend: Any, node: Node) -> None:
    host = pool("page_first")
    storage = backend(host, model_name="killed")
    hashes = keys(4, seed=8)
    want = [page_of(host, page) for page in range(4)]
    assert storage.batch_set_v1(hashes, indices([0, 1, 2, 3])) == [True] * 4

    storage._client.demote(storage._namespace(), [bytes.fromhex(name) for name in hashes])

    def on_disk() -> bool:
        found = storage._client.lookup(storage._namespace(), [bytes.fromhex(name) for name in hashes])
        return set(found.tiers) == {kvtier.Tier.NVME}

    eventually("pages on disk", on_disk)
    node.kill()
    assert storage.batch_get_v1(hashes, indices([4, 5, 6, 7])) == [False] * 4

    # Until the client notices that the node is gone, it answers lookups from the presence table in shared memory.
    eventually("the disconnect", lambda: not storage._client.attached)
    assert storage.batch_exists(hashes) == 0
    assert storage.batch_set_v1(hashes, indices([0, 1, 2, 3])) == [False] * 4
    assert storage.batch_get(hashes) == [None] * 4
    assert not storage.batch_set(hashes, want)

    node.start()
    storage._client.wait_ready(10)
    assert storage.batch_get_v1(hashes, indices([4, 5, 6, 7])) == [True] * 4
    for page, content in enumerate(want):
        assert torch.equal(page_of(host, 4 + page), content)


def test_token_from_environment_and_failure_warnings(backend: Any, tenant_node: Node, failures: Any) -> None:
    storage = backend(pool("page_first"), extra={"endpoint": f"unix://{tenant_node.socket}"})
    hashes = keys(2, seed=90)
    assert storage.batch_set_v1(hashes, indices([0, 1])) == [True, True]
    assert (storage._client.tenant, failures()) == ("chat", [])

    tenant_node.kill()
    for _ in range(2):
        assert storage.batch_get_v1(hashes, indices([2, 3])) == [False, False]
        assert storage.batch_set_v1(hashes, indices([0, 1])) == [False, False]
    assert failures() == ["load", "store"]


def test_invalid_config_and_interface_are_rejected(backend: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    host = pool("page_first")
    for changes, message in (
        ({"model_name": None}, "model name"),
        ({"extra": {"endpoint": "tcp://x"}}, "unix://"),
        ({"extra": {"endpont": "x"}}, "unknown keys"),
    ):
        with pytest.raises(kvtier.InvalidError, match=message):
            backend(host, **changes)

    with pytest.raises(kvtier.IncompatibleError, match="layout"):
        backend(types.SimpleNamespace(layout="spiral"))

    with monkeypatch.context() as patch:
        patch.delattr(HostKVCache, "get_data_page")
        with pytest.raises(kvtier.IncompatibleError, match="no get_data_page in HostKVCache"):
            backend(host, extra=STRICT)

    fields = [name for name in HiCacheStorageConfig.__dataclass_fields__ if name != "attn_cp_rank"]
    newer = dataclasses.make_dataclass("HiCacheStorageConfig", fields)
    monkeypatch.setattr(hicache_storage, "HiCacheStorageConfig", newer)
    with pytest.raises(kvtier.IncompatibleError, match=r"no attn_cp_rank in HiCacheStorageConfig.*SGLang 1"):
        backend(host, extra=STRICT)


def test_untested_release_runs_without_the_cache(node: Node, monkeypatch: Any, caplog: Any, failures: Any) -> None:
    monkeypatch.setattr("sglang.__version__", "1.1.0")
    host = pool("page_first")
    storage = StorageBackendFactory.create_backend("dynamic", config(node, zero_copy=True), host)
    storage.register_mem_pool_host(host)
    hashes = keys(2, seed=91)
    assert storage.batch_set_v1(hashes, indices([0, 1])) == [False, False]
    assert storage.batch_exists_v2(hashes).kv_hit_pages == 0
    storage.close()
    assert "running WITHOUT the cache: SGLang 1.1.0" in caplog.text
    assert not failures()


def test_namespace_has_the_names_and_hashes_of_the_engine(backend: Any, engine: Any) -> None:
    engine(served_model_name="chat", speculative_algorithm="EAGLE")
    layout = backend(pool("page_first"), model_name="chat-dtype_float16")._namespace().layout
    assert (layout.model, layout.hash_lookahead) == ("org/none", 1)
    assert "chat" in layout.aliases


def test_engine_at_kserves_path_reports_its_name_and_why_it_is_private(backend: Any, engine: Any, nodes: Nodes) -> None:
    node = nodes()
    engine(model_path="/mnt/models", served_model_name="chat")
    with mock.patch.object(psutil.Process, "create_time", return_value=0):
        layout = backend(pool("page_first"), on=node)._namespace().layout
    assert (layout.model, layout.aliases[0]) == ("/mnt/models#chat", "/mnt/models")
    eventually("the node to say why", lambda: "/mnt/models was modified after" in node.status())


def test_stores_name_their_parents(backend: Any, parents: dict[bytes, bytes]) -> None:
    storage, hashes = backend(pool("page_first"), model_name="parents"), keys(4, seed=90)
    for first in (0, 2):
        info = types.SimpleNamespace(prefix_keys=hashes[:first])
        assert all(storage.batch_set_v1(hashes[first : first + 2], indices([0, 1]), info))
    assert chain_lengths(parents) == [4]


def test_pages_inside_a_run_are_found_on_a_peer(backend: Any, nodes: Nodes) -> None:
    writer, reader = (backend(pool("page_first"), on=node) for node in start_two_nodes(nodes))
    hashes = keys(6, seed=91)
    assert all(writer.batch_set_v1(hashes, indices(list(range(6)))))

    eventually("the hits", lambda: reader.batch_exists(hashes[2:4] + keys(1, seed=92)) == 2)
