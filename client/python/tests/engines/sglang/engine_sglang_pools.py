"""Tests the storage backend with several pools (the v2 calls), through SGLang's pools and hybrid controller."""

from __future__ import annotations

import types
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from engine_sglang import PAGE, PAGES, backend, config, indices, keys, node, page_of, pool  # noqa: F401
from launcher import Node
from sglang.srt.mem_cache.device_pool_info import MambaStateBufferInfo
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer, count_pool_hits
from sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller import HybridCacheController
from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost

STATES = 12


def mamba_pool(layout: str = "page_first", extra_buffers: bool = False) -> Any:
    """Create an SGLang pool of random recurrent states, one checkpoint per slot."""
    generator = torch.Generator().manual_seed(2)
    conv = (torch.randn(2, STATES, 3, 8, generator=generator), torch.randn(2, STATES, 5, generator=generator))
    info = MambaStateBufferInfo(
        temporal=torch.randn(2, STATES, 4, 8, generator=generator),
        conv=conv,
        extra_checkpoint_buffers=(torch.randn(STATES, 7, generator=generator),) if extra_buffers else (),
    )
    host_pool = MambaPoolHost(info, 1.0, 0, device_capacity=STATES, pin_memory=False, layout=layout)

    for buffer in (host_pool.temporal_buffer, *host_pool.conv_buffer, *host_pool.slot_state_buffers):
        buffer.copy_(torch.randn(buffer.shape, generator=generator).to(buffer.dtype))
    return host_pool


def state_of(host: Any, slot: int) -> torch.Tensor:
    """Return a copy of the recurrent state in one slot."""
    return host.get_data_page(slot).clone()


@pytest.fixture
def hybrid(backend: Any) -> Iterator[Any]:  # noqa: F811
    """Return a factory for backends with auxiliary pools, registered as SGLang's hybrid controller does."""

    def make(host: Any, pools: dict[Any, Any], **changes: Any) -> Any:
        storage = backend(host, **changes)
        for name, host_pool in {PoolName.KV: host, **pools}.items():
            storage.register_mem_host_pool_v2(host_pool, name)
        storage.on_host_pools_registered()
        return storage

    return make


def slots(*slot_numbers: int) -> torch.Tensor:
    return torch.tensor(slot_numbers)


@pytest.mark.parametrize(
    ("layout", "extra_buffers"), [("page_first", False), ("page_first_direct", False), ("page_first", True)]
)
def test_states_and_windows_round_trip(hybrid: Any, layout: str, extra_buffers: bool) -> None:
    host = pool(layout)
    window = pool(layout)
    state = mamba_pool(layout, extra_buffers)
    window.kv_buffer.neg_()
    storage = hybrid(host, {PoolName.SWA: window, PoolName.MAMBA: state}, model_name=f"hybrid/{layout}/{extra_buffers}")
    hashes = keys(6, seed=20)
    stored = [
        PoolTransfer(PoolName.SWA, indices([0, 1]), keys=hashes[4:], hit_policy=PoolHitPolicy.TRAILING_PAGES),
        PoolTransfer(PoolName.MAMBA, slots(3), keys=hashes[5:], hit_policy=PoolHitPolicy.TRAILING_PAGES),
    ]
    want_pages = [page_of(host, page) for page in range(6)]
    want_windows = [page_of(window, page) for page in (0, 1)]
    want_state = state_of(state, 3)
    assert storage.batch_exists_v2(hashes, stored).kv_hit_pages == 0
    assert storage.batch_set_v1(hashes, indices(list(range(6)))) == [True] * 6
    assert storage.batch_exists_v2(hashes, stored).kv_hit_pages == 0, "a prefix without its state is a miss"
    assert storage.batch_set_v2(stored) == {PoolName.SWA: [True, True], PoolName.MAMBA: [True]}

    result = storage.batch_exists_v2(hashes, stored)
    assert (result.kv_hit_pages, result.restorable_prefix_pages) == (6, [6])
    assert result.extra_pool_hit_pages == {PoolName.KV: 6, PoolName.SWA: 6, PoolName.MAMBA: 6}

    # Load into other slots and compare.
    loaded = [
        PoolTransfer(PoolName.SWA, indices([10, 11]), keys=hashes[4:]),
        PoolTransfer(PoolName.MAMBA, slots(9), keys=hashes[5:]),
    ]
    assert not torch.equal(state_of(state, 9), want_state)
    assert storage.batch_get_v2(loaded) == {PoolName.SWA: [True, True], PoolName.MAMBA: [True]}
    assert [torch.equal(page_of(window, 10 + i), want_windows[i]) for i in range(2)] == [True, True]
    assert torch.equal(state_of(state, 9), want_state)
    assert storage.batch_get_v1(hashes, indices(list(range(12, 18)))) == [True] * 6
    assert all(torch.equal(page_of(host, 12 + i), want_pages[i]) for i in range(6)), (
        "the primary pool's pages are stored separately"
    )


def test_reports_all_restorable_lengths(hybrid: Any) -> None:
    host = pool("page_first")
    state = mamba_pool()
    indexer = pool("page_first", torch.bfloat16)
    storage = hybrid(host, {PoolName.MAMBA: state, PoolName.INDEXER: indexer}, model_name="restorable-lengths")
    hashes = keys(8, seed=21)
    storage.batch_set_v1(hashes[:7], indices(list(range(7))))

    # Store states after pages 2, 4 and 7. The last lies beyond the stored prefix, so it is unusable.
    for page, slot in ((2, 0), (4, 1), (7, 2)):
        storage.batch_set_v2([PoolTransfer(PoolName.MAMBA, slots(slot), keys=[hashes[page]])])
    # In a lookup, only the number of keys matters: it is the number of trailing states required.
    mamba = PoolTransfer(PoolName.MAMBA, keys=["-"], hit_policy=PoolHitPolicy.TRAILING_PAGES)
    result = storage.batch_exists_v2(hashes, [mamba])
    assert (result.kv_hit_pages, result.restorable_prefix_pages) == (5, [3, 5])

    # A pool that needs all of its pages limits the prefix further.
    all_pages = PoolTransfer(PoolName.INDEXER, hit_policy=PoolHitPolicy.ALL_PAGES)
    assert storage.batch_exists_v2(hashes, [mamba, all_pages]).kv_hit_pages == 0
    storage.batch_set_v2([PoolTransfer(PoolName.INDEXER, indices([0, 1, 2, 3]), keys=hashes[:4])])
    result = storage.batch_exists_v2(hashes, [mamba, all_pages])
    assert (result.kv_hit_pages, result.restorable_prefix_pages) == (3, [3])
    assert result.extra_pool_hit_pages == {PoolName.KV: 7, PoolName.MAMBA: 5, PoolName.INDEXER: 4}

    groups = PoolTransfer(PoolName.DRAFT, hit_policy=PoolHitPolicy.BLOCK_GROUPS)
    result = storage.batch_exists_v2(hashes, [groups])
    assert result.kv_hit_pages == 7, "a pool with another hit policy does not limit the prefix"
    assert PoolName.DRAFT not in result.extra_pool_hit_pages


def test_hybrid_controller_query_and_load(hybrid: Any) -> None:
    host = pool("page_first")
    state = mamba_pool()
    storage = hybrid(host, {PoolName.MAMBA: state}, model_name="controller")
    ids = torch.randint(0, 50_000, (4 * PAGE,), generator=torch.Generator().manual_seed(22)).tolist()
    from sglang.srt.mem_cache.utils import get_storage_hash_str

    hashes = get_storage_hash_str(ids, None, page_size=PAGE)
    storage.batch_set_v1(hashes, indices([0, 1, 2, 3]))
    storage.batch_set_v2([PoolTransfer(PoolName.MAMBA, slots(5), keys=[hashes[2]])])
    from sglang.srt.mem_cache.hicache_storage import PoolTransferResult

    operation = types.SimpleNamespace(
        token_ids=ids,
        last_hash=None,
        assume_stored=False,
        prefix_keys=None,
        pool_transfers=[PoolTransfer(PoolName.MAMBA, keys=["-"], hit_policy=PoolHitPolicy.TRAILING_PAGES)],
        pool_storage_result=PoolTransferResult.empty(),
    )
    controller = types.SimpleNamespace(storage_backend=storage, page_size=PAGE, _storage_read_extra_info=lambda _: None)
    assert HybridCacheController._storage_hit_query(controller, operation) == (hashes[:3], 3 * PAGE)
    assert operation.pool_storage_result.restorable_prefix_pages == [3]

    # Load the state into another slot, damage that slot and load it again.
    results = storage.batch_get_v2([PoolTransfer(PoolName.MAMBA, slots(7), keys=[hashes[2]])])
    assert count_pool_hits(results) == {PoolName.MAMBA: 1}
    assert torch.equal(state_of(state, 7), state_of(state, 5))
    want = state_of(state, 7)
    state.temporal_buffer[7].neg_()
    assert not torch.equal(state_of(state, 7), want), "control: different pages must compare unequal"
    storage.batch_get_v2([PoolTransfer(PoolName.MAMBA, slots(7), keys=[hashes[2]])])
    assert torch.equal(state_of(state, 7), want)


def test_logical_primary_pool(hybrid: Any) -> None:
    """In DeepSeek V4, all data lives in the auxiliary pools."""
    primary = LogicalHostPool(PAGE * PAGES, PAGE, "page_first")
    auxiliary = pool("page_first")
    storage = hybrid(primary, {PoolName.DEEPSEEK_V4_C4: auxiliary}, model_name="logical")
    hashes = keys(3, seed=23)
    assert storage.batch_set_v1(hashes, indices([0, 1, 2])) == [True] * 3

    transfers = [PoolTransfer(PoolName.DEEPSEEK_V4_C4)]
    assert storage.batch_exists_v2(hashes, transfers).kv_hit_pages == 0
    assert storage.batch_set_v2([PoolTransfer(PoolName.DEEPSEEK_V4_C4, indices([0, 1]), keys=hashes[:2])]) == {
        PoolName.DEEPSEEK_V4_C4: [True, True]
    }
    assert storage.batch_exists_v2(hashes, transfers).kv_hit_pages == 2
    assert storage.batch_get_v1(hashes, indices([4, 5, 6])) == [True] * 3


def test_auxiliary_pools_of_mla_model_hit_on_every_rank(hybrid: Any) -> None:
    """Every rank stores its recurrent states, but only the first rank stores draft-model KV."""
    host = pool("page_first")
    state = mamba_pool()
    draft = pool("page_first_direct")
    pools = {PoolName.MAMBA: state, PoolName.DRAFT: draft, PoolName.SWA: draft}
    hashes = keys(2, seed=24)
    settings = [{"model_name": "k", "is_mla_model": True, "tp_rank": rank, "tp_size": 2} for rank in (0, 1)]
    ranks = [hybrid(host, pools, **overrides) for overrides in settings]
    ranks[0].batch_set_v1(hashes, indices([0, 1]))
    transfers = [
        PoolTransfer(PoolName.MAMBA, slots(0, 1), keys=hashes),
        PoolTransfer(PoolName.DRAFT, indices([0, 1]), keys=hashes),
    ]

    # Each rank stores the pools that SGLang's controller selects for it.
    for storage, rank_settings in zip(ranks, settings, strict=True):
        assert storage.batch_exists_v2(hashes, transfers).kv_hit_pages == 0
        skip_backup = not storage._config.is_storage_writer
        controller = types.SimpleNamespace(
            backup_skip=skip_backup, storage_backend=storage, storage_backend_type="dynamic"
        )
        backups = [t for t in transfers if HybridCacheController.should_backup(controller, t)]
        assert len(backups) == 2 - rank_settings["tp_rank"]
        assert storage.batch_set_v2(backups) == {t.name: [True, True] for t in backups}

    assert [storage.batch_exists_v2(hashes, transfers).kv_hit_pages for storage in ranks] == [2, 2]
    assert ranks[1].batch_get_v2(transfers) == {t.name: [True, True] for t in transfers}
    windows = [PoolTransfer(PoolName.SWA, indices([0, 1]), keys=hashes)]
    assert ranks[0].batch_set_v2(windows) == {PoolName.SWA: [True, True]}
    result = [storage.batch_exists_v2(hashes, windows).kv_hit_pages for storage in ranks]
    assert result == [2, 0], "a rank must not read another rank's heads"


def test_mla_pages_that_differ_by_rank_are_not_shared(hybrid: Any) -> None:
    settings = {"model_name": "sharded", "is_mla_model": True, "rank_replicated": False, "tp_size": 2}
    ranks = [hybrid(pool("page_first"), {}, tp_rank=rank, **settings) for rank in (0, 1)]
    hashes = keys(2, seed=26)
    ranks[0].batch_set_v1(hashes, indices([0, 1]))
    assert [storage.batch_exists(hashes) for storage in ranks] == [2, 0]


def test_errors_are_misses(hybrid: Any, node: Node) -> None:  # noqa: F811
    host = pool("page_first")
    state = mamba_pool()
    storage = hybrid(host, {PoolName.MAMBA: state}, model_name="wrong")
    hashes = keys(2, seed=25)

    # Invalid calls fail without raising: too few indices, an unregistered pool, and no indices.
    assert storage.batch_set_v2([PoolTransfer(PoolName.MAMBA, slots(0), keys=hashes)]) == {
        PoolName.MAMBA: [False, False]
    }
    assert storage.batch_get_v2([PoolTransfer(PoolName.SWA, indices([0]), keys=hashes[:1])]) == {PoolName.SWA: [False]}
    assert storage.batch_set_v2([PoolTransfer(PoolName.MAMBA, None, keys=hashes)]) == {PoolName.MAMBA: [False, False]}
    assert storage.batch_set_v1(hashes, indices([0])) == [False, False]

    # Valid calls also fail without raising while the node is down.
    node.kill()
    transfer = PoolTransfer(PoolName.MAMBA, slots(0, 1), keys=hashes)
    assert storage.batch_set_v2([transfer]) == {PoolName.MAMBA: [False, False]}
    assert storage.batch_get_v2([transfer]) == {PoolName.MAMBA: [False, False]}
    assert storage.batch_exists_v2(hashes, [transfer]).kv_hit_pages == 0

    node.start()
    storage._client.wait_ready(10)
    assert storage.batch_set_v2([transfer]) == {PoolName.MAMBA: [True, True]}
