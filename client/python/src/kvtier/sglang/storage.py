"""An SGLang HiCache storage backend, for the configurations that the linker refuses.

    python -m sglang.launch_server --enable-hierarchical-cache --hicache-mem-layout page_first \\
      --hicache-storage-backend dynamic --hicache-storage-backend-extra-config '{"backend_name": "kvtier",
        "module_path": "kvtier.sglang", "class_name": "KvtierHiCache", "interface_v1": 1}'

Each SGLang page is one kvtier page. With interface_v1 it is copied once, directly between the host
pool and shared memory; otherwise it passes through flat tensors. The auxiliary pools of hybrid and
draft models get their own namespaces. SGLang's keys cover only tokens, so the namespace records the
model, dtypes, layout, pool and ranks. Storage calls never raise, because that would kill SGLang's
threads.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from sglang.srt.mem_cache import hicache_storage

from kvtier._integration import admission
from kvtier._integration.batch_loads import BatchLoader
from kvtier._integration.compat import SGLANG_STORAGE
from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._integration.settings import CommonSettings, Options
from kvtier._memory.extents import ByteArray
from kvtier.errors import InvalidError
from kvtier.lease import Lease
from kvtier.sglang import callers, weights
from kvtier.sglang.keys import clear, hash_keys, identify, only_decodes, track_flushes
from kvtier.sglang.page_size import check_page_size
from kvtier.sglang.pool import (
    KV,
    CopyPage,
    HostPool,
    copy_page_to_tensor,
    copy_tensor_to_page,
    leading_hits,
    restorable_lengths,
)
from kvtier.sglang.purges import PageFence
from kvtier.sglang.release import Release, check_interface
from kvtier.sglang.sharing import check_storage
from kvtier.types import Mode, Namespace, Tier, unpack_hashes

log = logging.getLogger("kvtier")

_POLICIES = ("all_pages", "trailing_pages")  # which pages of a pool a prefix needs
# Keys of the extra config that SGLang itself reads.
_SGLANG_KEYS = {"backend_name", "module_path", "class_name", "interface_v1", "tp_lcm_size"}
_SGLANG_KEY_PREFIXES = ("hicache_", "prefetch_")

T = TypeVar("T")


def _parent(extra_info: Any) -> bytes:
    """Return the hash before a batch. SGLang names it only with hicache_storage_pass_prefix_keys."""
    prefix = getattr(extra_info, "prefix_keys", None)
    return hash_keys(prefix[-1:]) if prefix else b""


def _leads_later_context_rank(config: Any) -> bool:
    """Return whether this rank must write its MLA pages although SGLang has chosen another writer.

    Under context parallelism, SGLang lets only the very first rank write them. But each context rank
    reads its own namespace, because it may hold other layers. Without a writer there, nothing hits.
    """
    from sglang.srt.runtime_context import get_parallel

    return bool(config.attn_cp_rank > 0 and not config.is_storage_writer and get_parallel().attn_tp_rank == 0)


def create(*args: Any, **options: Any) -> KvtierHiCache:
    """Return a backend, given SGLang's arguments. Raises UncacheableError if SGLang's interface differs."""
    check_interface(KvtierHiCache, SGLANG_STORAGE)
    return KvtierHiCache(*args, **options)


class KvtierHiCache(hicache_storage.HiCacheStorage):  # type: ignore[misc]
    """Implements HiCacheStorage. SGLang creates one per rank, then registers its host pools."""

    def __init__(self, storage_config: Any, kwargs: dict[str, Any] | None = None) -> None:
        self._config = storage_config
        extra = dict(storage_config.extra_config or {})
        ours = {k: v for k, v in extra.items() if k not in _SGLANG_KEYS and not k.startswith(_SGLANG_KEY_PREFIXES)}
        options = Options(ours, "the extra config")
        settings = CommonSettings.parse(options)
        Release.parse(options)  # `inert_storage` has applied these settings
        revision = options.text("revision")
        engine_url = options.engine_url()
        options.reject_unknown()

        self._pools: dict[str, HostPool] = {}
        if not storage_config.model_name:
            raise InvalidError(
                "a model name is required to keep the pages of different models apart: set --served-model-name"
            )

        weights.watch()
        self._fetch_timeout = settings.fetch_timeout
        self._prefill_rate = settings.prefill_rate
        self._salt = settings.salt

        # If this refuses the engine, it must not start. Without the backend, HiCache would give the same wrong hits.
        self._engine = identify(revision, str(storage_config.model_name))
        self._zero_copy = bool(extra.get("interface_v1"))
        self.requires_rank_local_backup = _leads_later_context_rank(storage_config)  # SGLang reads this
        self._is_storage_writer = bool(storage_config.is_storage_writer) or self.requires_rank_local_backup
        self._is_first_rank = not (storage_config.tp_rank or storage_config.pp_rank or storage_config.attn_cp_rank)
        instance = self._engine.instance(engine_url) if engine_url and self._is_first_rank else None
        self._client = settings.connect("sglang", instance=instance, setting_digests=self._engine.setting_digests)
        check_storage(storage_config, NodeLink(self._client, self._salt).cache_identity())
        self._loader = BatchLoader(self._client)
        self._purges = PageFence(self._client)
        self._lock = threading.Lock()
        self._namespaces: dict[str, Namespace] = {}

        weights.report_updates_to(self._client)
        if callers.is_attaching_at_runtime():
            log.warning("kvtier: the weights may have changed before the backend was attached, so it shares no pages")
            self.clear()

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Register the primary host pool. Raises IncompatibleError for an unknown layout."""
        super().register_mem_pool_host(mem_pool_host)
        self._pools[KV] = HostPool(mem_pool_host, KV, self._config, self._engine, self._zero_copy)
        track_flushes(mem_pool_host)
        check_page_size(self._pools[KV].page_tokens)

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        """Register an auxiliary pool of a hybrid or draft model."""
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        name = str(host_pool_name)
        if name != KV:
            self._pools[name] = HostPool(host_pool, name, self._config, self._engine, by_pointer=True)

    def _pool(self, name: str = KV) -> HostPool:
        pool = self._pools.get(name)
        if pool is None:
            raise InvalidError(f"host pool {name} is not registered")
        return pool

    def _namespace(self, name: str = KV) -> Namespace:
        layout = self._pool(name).layout
        if layout is None:
            raise InvalidError(f"host pool {name} holds no bytes")
        with self._lock:
            if name not in self._namespaces:
                self._namespaces[name] = self._client.register(layout, self._salt)
            return self._namespaces[name]

    def _counts_toward_hit_rate(self, name: str) -> bool:
        """Return whether calls for this pool count toward the node's hit rate.

        All ranks and pools read the same tokens, so only the first rank's primary pool is counted.
        """
        return name == KV and self._is_first_rank

    def _errors_as_miss(self, operation: str, action: Callable[[], T], fallback: T) -> T:
        """Run action, returning fallback on any error."""
        try:
            return action()
        except Exception as e:  # an exception would stop all later prefetches and backups
            log_failure(operation, e)
        return fallback

    # Lookups.

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        """Return the number of leading keys that are stored."""
        return leading_hits(self._lookup(KV, keys))

    def _lookup(self, name: str, keys: list[str]) -> list[bool]:
        if not keys:
            return []

        def lookup() -> list[bool]:
            if self._pool(name).logical:
                return [True] * len(keys)
            counted = self._counts_toward_hit_rate(name) and not only_decodes()
            found = self._client.lookup(self._namespace(name), hash_keys(keys), counted=counted)
            return [tier is not Tier.NONE for tier in found.tiers]

        return self._errors_as_miss("lookup", lookup, [False] * len(keys))

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    # The v1 interface: direct copies to and from the host pool.

    def batch_get_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: Any = None) -> list[bool]:
        return self._load(KV, keys, host_indices)

    def batch_set_v1(self, keys: list[str], host_indices: torch.Tensor, extra_info: Any = None) -> list[bool]:
        return self._store(KV, keys, host_indices, _parent(extra_info))

    def _load(self, name: str, keys: list[str], indices: torch.Tensor) -> list[bool]:
        """Load pages into a pool and return each key's success. Errors become misses."""
        return self._errors_as_miss("load", lambda: self._read_into_pool(name, keys, indices), [False] * len(keys))

    def _store(self, name: str, keys: list[str], indices: torch.Tensor, parent: bytes = b"") -> list[bool]:
        """Store a pool's pages and return each key's success."""
        return self._errors_as_miss(
            "store", lambda: self._write_from_pool(name, keys, indices, parent), [False] * len(keys)
        )

    def _read_into_pool(self, name: str, keys: list[str], indices: torch.Tensor) -> list[bool]:
        pool = self._pool(name)
        return [True] * len(keys) if pool.logical else self._fetch_pages(keys, pool.reader(keys, indices), name)

    def _write_from_pool(self, name: str, keys: list[str], indices: torch.Tensor, parent: bytes) -> list[bool]:
        pool = self._pool(name)
        return [True] * len(keys) if pool.logical else self._write_pages(keys, pool.writer(keys, indices), name, parent)

    # The v2 interface: auxiliary pools.

    def batch_exists_v2(self, keys: list[str], pool_transfers: Any = None, extra_info: Any = None) -> Any:
        """Return the longest prefix that every pool can serve, and all other such lengths.

        A pool that stores only trailing pages may not serve shorter prefixes, so SGLang needs each
        rank's full set of lengths.
        """
        kv_hit_pages = self.batch_exists(keys, extra_info)
        hits: dict[Any, int] = {hicache_storage.PoolName.KV: kv_hit_pages} if kv_hit_pages else {}

        # Start from every prefix of the primary pool, and keep the lengths that each auxiliary pool
        # can also serve.
        restorable = set(range(1, kv_hit_pages + 1))
        for transfer in pool_transfers or ():
            policy = str(getattr(transfer.hit_policy, "value", transfer.hit_policy))
            if policy not in _POLICIES:
                continue  # SGLang does not rely on a pool that is left out of the result
            trailing = max(1, len(transfer.keys or ())) if policy == "trailing_pages" else 0
            lengths = restorable_lengths(self._lookup(str(transfer.name), keys[:kv_hit_pages]), trailing)
            if lengths:
                hits[transfer.name] = lengths[-1]
            restorable.intersection_update(lengths)
        common_lengths = sorted(restorable)
        return hicache_storage.PoolTransferResult(
            common_lengths[-1] if common_lengths else 0, hits, restorable_prefix_pages=common_lengths
        )

    def batch_get_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        return {pool_transfer.name: self._transfer(pool_transfer, self._load) for pool_transfer in transfers}

    def batch_set_v2(self, transfers: Any, extra_info: Any = None) -> dict[str, list[bool]]:
        return {pool_transfer.name: self._transfer(pool_transfer, self._store) for pool_transfer in transfers}

    def _transfer(self, pool_transfer: Any, action: Callable[[str, list[str], torch.Tensor], list[bool]]) -> list[bool]:
        keys = list(pool_transfer.keys or ())
        if not keys or pool_transfer.host_indices is None:
            return [False] * len(keys)
        return action(str(pool_transfer.name), keys, pool_transfer.host_indices)

    # Flat tensors.

    def batch_get(
        self, keys: list[str], target_locations: Sequence[torch.Tensor] | None = None, target_sizes: Any = None
    ) -> list[torch.Tensor | None]:
        tensors: list[torch.Tensor | None] = [None] * len(keys)

        def copy_out(index: int, page: ByteArray) -> None:
            target = (
                target_locations[index]
                if target_locations is not None
                else self.mem_pool_host.get_dummy_flat_data_page()
            )
            copy_page_to_tensor(target, page)
            tensors[index] = target

        succeeded = self._errors_as_miss("load", lambda: self._fetch_pages(keys, copy_out), [False] * len(keys))
        return [tensor if ok else None for tensor, ok in zip(tensors, succeeded, strict=True)]

    def batch_set(
        self,
        keys: list[str],
        values: Sequence[torch.Tensor] | None = None,
        target_locations: Any = None,
        target_sizes: Any = None,
    ) -> bool:
        if values is None or len(values) != len(keys):
            return False
        tensors = values

        def fill(index: int, page: ByteArray) -> None:
            copy_tensor_to_page(page, tensors[index])

        return all(self._errors_as_miss("store", lambda: self._write_pages(keys, fill), [False]))

    def get(
        self, key: str, target_location: torch.Tensor | None = None, target_sizes: Any = None
    ) -> torch.Tensor | None:
        return self.batch_get([key], None if target_location is None else [target_location])[0]

    def set(
        self, key: str, value: torch.Tensor | None = None, target_location: Any = None, target_sizes: Any = None
    ) -> bool:
        return value is not None and self.batch_set([key], [value])

    # Shared by all interfaces.

    def _fetch_pages(self, keys: list[str], copy_out: CopyPage, name: str = KV) -> list[bool]:
        """Copy each stored page with copy_out. SGLang uses the pages before the first miss."""
        lease = self._fetch(keys, name)
        succeeded = [False] * len(keys)
        for row in range(lease.rows):
            page = lease.page(row)
            if page is not None:
                copy_out(row, page)
                succeeded[row] = True
            del page
        lease.release()  # raises LostError if a slot was reused during the copy
        return succeeded

    def _fetch(self, keys: list[str], name: str) -> Lease:
        """Fetch one batch of a hit. SGLang loads one batch at a time, until its prefetch policy ends the wait."""
        ns, hashes = self._namespace(name), unpack_hashes(hash_keys(keys))
        counted = self._counts_toward_hit_rate(name)
        options: dict[str, Any] = {"timeout": self._fetch_timeout, "counted": counted, "transfer": only_decodes()}

        # A backend does not see the engine's steps, so only a configured rate can make it prefer computing. A decode
        # engine cannot compute a prompt at all.
        if not self._prefill_rate or only_decodes():
            return self._client.fetch(ns, hashes, mode=Mode.SET, **options)

        own_prefill = len(keys) * self._pool(name).page_tokens / self._prefill_rate
        load = admission.new_load_key(time.time(), own_prefill)
        return self._loader.fetch(ns, hashes, load, admission.max_wait(own_prefill, 0, 0), **options)

    def _write_pages(self, keys: list[str], fill: CopyPage, name: str = KV, parent: bytes = b"") -> list[bool]:
        """Write the pages that the node lacks, using fill, and return whether each key is stored."""
        if not self._is_storage_writer and self._pool(name).replicated:
            return [True] * len(keys)  # another rank stores the same bytes
        outcomes = self._client.write(
            self._namespace(name),
            unpack_hashes(hash_keys(keys)),
            lambda index, part, page: fill(index, page),
            parent=parent,
            began_after=self._purges.began_after(keys),
        )
        return [outcome.stored for outcome in outcomes]

    def clear(self) -> None:
        """Change this engine's hash salt, so that stored pages no longer match. Other engines still find them."""
        clear()
        self._client.declare_private_hashes("its storage backend was cleared: restart the engine")

    def close(self) -> None:
        self._purges.close()
        self._client.close()
