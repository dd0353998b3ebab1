"""Links SGLang's KV cache directly to the node, without a host cache in between.

    python -m sglang.launch_server --page-size 64 --enable-unified-cache-external-linker \\
      --unified-cache-external-linker-backend dynamic \\
      --unified-cache-external-linker-config '{"linker": "KvtierLinker", "linker_module_path": "kvtier.sglang"}'

The linker uses SGLang's prefetch mode. A queued request's prefix is loaded into slots of its own,
and joins the radix tree only if every rank has read every page. Otherwise SGLang computes it. The
forward pass never calls the linker.

SGLang runs one linker per rank and keeps them in step with collectives. So no method may raise, and
a method whose result the ranks do not compare must return the same on all of them.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import sglang
import torch
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker

from kvtier._integration.compat import SGLANG_LINKER
from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure
from kvtier._integration.nans import Findings, describe_coverage, log_fault
from kvtier._integration.pinning import PinSettings
from kvtier._integration.sessions import SessionParams, SessionTracker, low_value_retention, may_store, wants_mirror
from kvtier._integration.settings import CommonSettings, Options
from kvtier.sglang import callers, keys, metrics, nans, weights
from kvtier.sglang.device_pools import DevicePools
from kvtier.sglang.hooks import observe
from kvtier.sglang.page_size import check_page_size
from kvtier.sglang.purges import PurgeFence
from kvtier.sglang.release import Release
from kvtier.sglang.sharing import compare_ranks
from kvtier.sglang.transfers import Pages, Transfers, copy_slots, finished
from kvtier.types import BLOCK_HASH_BYTES, Layout, Retention, unpack_hashes

log = logging.getLogger("kvtier")

_PAGE_FORMAT_VERSION = 1  # bump when the arrangement of a page changes
_LOAD_SECONDS_PER_TOKEN = 0.25 / 1024  # what SGLang's default policy lets a request wait
_WRAPPER = "mem_cache.unified_cache.unified_cache_linker.UnifiedCacheLinkerWrapper"


@dataclasses.dataclass
class _Offload:
    """A save that SGLang has queued on every rank. One that could not start has only its number of blocks."""

    blocks: int
    save: Future[bool] = dataclasses.field(default_factory=lambda: finished(False))
    chain: callers.Chain = dataclasses.field(default_factory=lambda: callers.Chain([]))
    hashes: bytes = b""  # of the whole chain
    findings: Findings = dataclasses.field(default_factory=Findings)  # of this rank
    follows_fault: bool = False  # this rank has found NaN earlier in the chain

    def set_findings(self, findings: Findings) -> None:
        self.findings = findings


def _on_offloads_committed(wrapper: Any, successes: list[bool]) -> None:
    if isinstance(wrapper.cache_linker, KvtierLinker):
        wrapper.cache_linker._settle_offloads(wrapper.cache, successes)


class KvtierLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """Implements UnifiedCacheLinker. SGLang calls it from its scheduler thread."""

    load_mode = "prefetch"
    supported_load_modes = ("prefetch",)  # a failed layer-wise load would abort its request
    prefetch_async_lookup = True
    layer_done_counter = None

    def __init__(
        self,
        server_args: Any,
        params: Any,
        *,
        components: set[Any],
        extra_config: dict[str, Any] | None = None,
        forward_stream: Any = None,
        **_: Any,
    ) -> None:
        """Describe the rank's KV cache, connect to the node and start the transfer threads.

        Raises:
            InvalidError: A setting is invalid.
            IncompatibleError: The KV cache cannot be copied, or the settings require a tested release.
        """
        options = Options(extra_config or {}, "linker_extra_config")
        settings = CommonSettings.parse(options)
        release = Release.parse(options)
        revision = options.text("revision")
        pinning = PinSettings.parse(options)
        engine_url = options.engine_url()
        session_ttl = options.number("session_ttl", 3600)
        self._mirror_sessions = options.choice("mirror_sessions", (False, True))
        self._checks_nan = options.choice("check_nan", (True, False))
        options.reject_unknown()

        self.forward_stream = forward_stream
        self.pools: dict[Any, Any] = {}  # SGLang transfers only the pools named here
        self._offloads: deque[_Offload] = deque()
        self._popped: list[_Offload] = []  # until the ranks have compared their results
        self._faulty_requests: weakref.WeakSet[Any] = weakref.WeakSet()
        self._transfers: Transfers | None = None  # None if the engine runs without the cache
        if not release.is_usable(type(self), SGLANG_LINKER):
            return

        weights.watch()
        pools = DevicePools(server_args, params, components)
        observe(f"{_WRAPPER}.commit_completed_offloads", _on_offloads_committed)
        if not self._checks_nan:
            pools.checks.clear()
        log.info("kvtier: the check for NaN covers %s", describe_coverage(pools.checks.values()))
        self._rank = pools.rank
        engine = keys.identify(revision, params=params)
        layout = _layout(pools, params, engine)
        instance = engine.instance(engine_url, layout.block_tokens) if engine_url and pools.rank == 0 else None
        self._client = settings.connect(
            "sglang", engine_version=sglang.__version__[:64], ranks=(pools.rank,), instance=instance
        )
        weights.report_updates_to(self._client)
        link = NodeLink(self._client, settings.salt, layout)
        link.announcement = f"kvtier: caching {layout.model}; parts per page: {len(layout.parts)}"
        if pools.ranks > 1:
            compare_ranks(params.attn_tp_cache_group or params.tp_cache_group, link.cache_identity())
        self.pools = dict.fromkeys(pools.names)
        self._transfers = Transfers(link, pools, _among_workers(pinning, server_args, pools))
        self._sessions = SessionTracker(self._client, link.namespace) if pools.rank == 0 else None
        self._session_retention = Retention(0, session_ttl, refresh_on_hit=True) if session_ttl else None
        self._purges = PurgeFence(self._client)
        self._offload_ids = itertools.count()
        self._fetch_timeout = settings.fetch_timeout
        self._seconds_per_page = 0 if options.is_set("fetch_timeout") else _LOAD_SECONDS_PER_TOKEN * params.page_size

        check_page_size(params.page_size, params.token_to_kv_pool_allocator.get_kvcache())

    # Lookups.

    def submit_lookup(self, rid: str, transfers: list[Any], peer_hint: str | None = None) -> Future[list[int]] | None:
        """Start looking for the restorable prefix lengths. None is a miss."""
        try:
            return self._transfers.lookup(*self._begin_lookup(transfers)) if self._transfers else None
        except Exception as e:
            log_failure("lookup", e)
            return None

    def lookup(self, rid: str, transfers: list[Any]) -> list[int]:
        """Wait for the restorable prefix lengths. SGLang calls this only if prefetch_async_lookup is turned off."""
        future = self.submit_lookup(rid, transfers)
        return future.result() if future is not None else []

    def _begin_lookup(self, transfers: list[Any]) -> tuple[bytes, int]:
        """Open the request's session. Returns its hashes, and how many of them SGLang has."""
        chain = callers.lookup_chain(_keys_of(transfers))
        self._purges.begin(chain.request)
        hashes = keys.hash_keys(chain.keys)
        self._record(self._session_of(chain), hashes[: chain.first * BLOCK_HASH_BYTES], prompt=hashes)
        return hashes, chain.first

    def select_prefetch_path(
        self, result: list[int], num_pages: int, prefetch_size: Any, reduce: Callable[[torch.Tensor, Any], None]
    ) -> tuple[int, Callable[[list[Any]], Future[bool] | None]]:
        """Choose the longest prefix that all ranks have found.

        SGLang's default does the same, but then repeats the lookup on its scheduler thread.
        """
        found = torch.zeros(num_pages + 1, dtype=torch.int)
        found[[0, *result]] = 1
        reduce(found, torch.distributed.ReduceOp.MIN)
        return int(found.nonzero()[-1]), self.prefetch

    # Loads.

    def prefetch(self, transfers: list[Any]) -> Future[bool] | None:
        """Start loading pages into the transfers' slots. None makes SGLang compute them."""
        if self._transfers is None:
            return None
        try:
            chain = callers.load_chain(_keys_of(transfers))
            hashes = keys.hash_keys(chain.keys)
            timeout = self._fetch_timeout + self._seconds_per_page * (len(chain.keys) - chain.first)
            load = self._transfers.load(self._pages(chain, hashes, transfers), timeout)
        except Exception as e:
            log_failure("load", e)
            return None

        def record(_: Future[bool]) -> None:
            if not load.cancelled() and load.result():
                self._record(self._session_of(chain), hashes)

        load.add_done_callback(record)
        return load

    def _pages(self, chain: callers.Chain, hashes: bytes, transfers: list[Any]) -> Pages:
        slots = copy_slots(transfers, chain.keys[chain.first :])
        start = chain.first * BLOCK_HASH_BYTES
        parent = hashes[:start][-BLOCK_HASH_BYTES:]
        return Pages(chain.first, hashes[start:], slots, self.record_transfer_ready(), parent)

    # Layer-wise loads, which SGLang never queues in prefetch mode.

    def load(self, rid: str, transfers: list[Any]) -> bool:
        return False

    def start_layer_wise_loading(self) -> int:
        return -1

    def finish_layer_wise_loading(self, counter_index: int) -> bool:
        return True

    def cancel_queued_load(self, rid: str) -> bool:
        return False

    # Saves.

    def offload(self, transfers: list[Any], session_id: str | None = None) -> bool:
        """Queue a tree node's pages. A failure is reported on completion, so that the ranks' queues stay equal."""
        if self._transfers is None:
            return False
        job_id = next(self._offload_ids)
        offload = _Offload(max((len(transfer.keys) for transfer in transfers), default=0))
        try:
            chain = callers.offload_chain(_keys_of(transfers), session_id)
            if not may_store(chain.fields):
                return False
            if chain.request not in self._faulty_requests:
                offload.chain, offload.hashes = chain, keys.hash_keys(chain.keys)
                pages, retention = self._pages(chain, offload.hashes, transfers), low_value_retention(chain.fields)
                began_after = self._purges.began_after(chain.request)
                offload.save = self._transfers.save(
                    job_id, pages, began_after, retention, offload.set_findings, local=bool(chain.session)
                )
        except Exception as e:
            log_failure("save", e)
        self._offloads.append(offload)
        return True

    def num_completed_offloads(self) -> int:
        return sum(1 for _ in itertools.takewhile(lambda offload: offload.save.done(), self._offloads))

    def pop_completed_offload(self) -> bool:
        """Return the oldest offload's result. SGLang asks once all ranks have completed it."""
        offload = self._offloads.popleft()
        self._popped.append(offload)
        if offload.follows_fault:
            offload.findings |= Findings(faulty=1)
        if offload.findings.faulty:
            prefix = offload.hashes[: (offload.chain.first + offload.findings.first_fault + 1) * BLOCK_HASH_BYTES]
            for later in self._offloads:
                later.follows_fault |= later.hashes.startswith(prefix)
            return False

        if offload.save.result():
            self._record(self._session_of(offload.chain), offload.hashes)
        return offload.save.result()

    def _settle_offloads(self, cache: Any, successes: list[bool]) -> None:
        """Discard what the popped offloads have stored after a NaN on any rank.

        successes is equal on all ranks, and a NaN fails its offload. So only failures cost a collective.
        """
        popped, self._popped = self._popped, []
        for offload, succeeded in zip(popped, successes, strict=False):
            if self._checks_nan and not succeeded:
                findings = nans.combine(cache, offload.findings, offload.blocks)
                if findings.faulty:
                    self._on_fault(offload, findings)

    def _on_fault(self, offload: _Offload, findings: Findings) -> None:
        """End the saves of the offload's request, and drop its new blocks from the faulty one on."""
        job_id, chain, row = next(self._offload_ids), offload.chain, findings.first_fault
        try:
            if self._rank == 0:
                log_fault(getattr(chain.request, "rid", "(unknown)"), chain.first + row)
                metrics.count_nan_blocks(findings.count_from(row))
            if chain.request is not None:
                self._faulty_requests.add(chain.request)
            discards = findings.discards_from(row, unpack_hashes(offload.hashes)[chain.first :])
            if discards and self._transfers is not None:
                self._transfers.discard(job_id, discards, self.record_transfer_ready())
        except Exception as e:
            log_failure("discarding the blocks after a NaN", e)

    def _session_of(self, chain: callers.Chain) -> SessionParams:
        mirror = wants_mirror(chain.fields, default=self._mirror_sessions)
        return SessionParams(chain.session, self._session_retention, mirror=mirror)

    def _record(self, params: SessionParams, stored: bytes, prompt: bytes = b"") -> None:
        """Extend a session to the stored chain, and prefetch its prompt, in the background.

        SGLang does not report the end of a request, so each call stands for a request of its own.
        """
        if not params.session or self._sessions is None:
            return
        try:
            request = self._sessions.begin(params, unpack_hashes(prompt))
            if request is not None:
                request.saved(0, unpack_hashes(stored))
                request.end()
        except Exception as e:
            log_failure("recording a session", e)

    # Flushes and shutdown.

    def reset(self) -> None:
        """Wait for all transfers, because SGLang is about to reuse their slots."""
        if self._transfers is None:
            return
        self._transfers.wait()
        self._offloads.clear()
        weights.record_flush()

    def close(self) -> None:
        transfers, self._transfers = self._transfers, None
        if transfers is not None:
            transfers.close()
            if self._sessions is not None:
                self._sessions.close()
            self._client.close()


def _among_workers(pinning: PinSettings, server_args: Any, pools: DevicePools) -> PinSettings:
    """Add this rank's place among the workers that share the machine's driver, in all data-parallel replicas."""
    workers = max(server_args.tp_size * server_args.dp_size, pools.ranks)
    return dataclasses.replace(pinning, rank=pools.device.index or pools.rank, workers=workers)


def _keys_of(transfers: list[Any]) -> list[str]:
    """Return the keys of the full-attention pool, which has all of a call's pages."""
    (full,) = (transfer for transfer in transfers if str(transfer.name) == "kv")
    return list(full.keys)


def _layout(pools: DevicePools, params: Any, engine: keys.Engine) -> Layout:
    """Return the layout, which is the same on all ranks."""
    pool = pools.first_pool
    attention = "gqa" if hasattr(pool, "head_num") else "mla"
    return Layout(
        model=engine.model,
        aliases=engine.aliases,
        revision=engine.revision,
        kv_dtype=str(pool.dtype).removeprefix("torch."),
        attention=attention if len(pools.names) == 1 else "hybrid",
        layers=max(pool.layer_num, 1),
        kv_heads=getattr(pool, "head_num", 0),
        head_dim=getattr(pool, "head_dim", 0),
        engine_layout=f"sglang-{Release.name()}/linker/{'rocm' if torch.version.hip else pools.device.type}",
        engine_epoch=_PAGE_FORMAT_VERSION,
        tensor_parallel=pools.ranks,
        hash_algorithm=engine.hash_algorithm,
        hash_lookahead=int(engine.hashes_bigrams),
        block_tokens=params.page_size,
        parts=tuple(pools.parts),
    )
