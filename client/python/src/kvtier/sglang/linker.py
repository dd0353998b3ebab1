"""Links SGLang's KV cache directly to the node, without a host cache in between.

    python -m sglang.launch_server --page-size 64 --enable-unified-cache-external-linker \\
      --unified-cache-external-linker-backend dynamic \\
      --unified-cache-external-linker-config '{"linker": "KvtierLinker", "linker_module_path": "kvtier.sglang"}'

The linker uses SGLang's prefetch mode. A queued request's prefix is loaded into slots of its own,
and joins the radix tree only if every rank has read every page. Otherwise SGLang computes it. The
forward pass never calls the linker. SGLang's scheduler chooses when a request loads (see
`admission`), and `hits` chooses whether.

SGLang runs one linker per rank and keeps them in step with collectives. So no method or hook may
raise, and one whose result the ranks do not compare must return the same on all of them.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import sglang
import torch
from sglang.srt import runtime_context
from sglang.srt.mem_cache.unified_cache import linker_factory, unified_cache_linker
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinker

from kvtier._integration.admission import LOAD_TIMEOUT
from kvtier._integration.compat import SGLANG_LINKER
from kvtier._integration.jobs import Turn
from kvtier._integration.link import NodeLink
from kvtier._integration.logs import log_failure, logging_failure
from kvtier._integration.nans import describe_coverage
from kvtier._integration.pinning import PinSettings
from kvtier._integration.prefill import PrefillRate
from kvtier._integration.sessions import UNSUPPORTED_FIELDS, SessionParams, SessionTracker
from kvtier._integration.settings import CommonSettings, Options
from kvtier._integration.sizing import SizeCheck
from kvtier._integration.trust import RequestPolicy, RequestSettings
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.sglang import callers, keys, metrics, side_state, weights
from kvtier.sglang.admission import Admission, without_admission
from kvtier.sglang.device_pools import DevicePools
from kvtier.sglang.exclusive import ExclusiveCache
from kvtier.sglang.hit_limit import max_hit_tokens
from kvtier.sglang.hits import Answer, Hits, PrefillTimer, Prompt, agree
from kvtier.sglang.hooks import find_mismatches, observe, wrap
from kvtier.sglang.page_size import check_page_size
from kvtier.sglang.purges import PurgeFence
from kvtier.sglang.release import Release, UncacheableError, check_interface
from kvtier.sglang.saves import Saves
from kvtier.sglang.sharing import compare_ranks
from kvtier.sglang.transfers import Pages, Transfers
from kvtier.types import BLOCK_HASH_BYTES, Layout, unpack_hashes

log = logging.getLogger("kvtier")

_PAGE_FORMAT_VERSION = 1  # bump when the arrangement of a page changes
_SESSION_FIELDS = ("priority", "ttl", *UNSUPPORTED_FIELDS)  # of a request's "kvtier" field
_LINKER = "mem_cache.unified_cache.unified_cache_linker.UnifiedCacheLinker"
_WRAPPER = "mem_cache.unified_cache.unified_cache_linker.UnifiedCacheLinkerWrapper"
_CACHE = "mem_cache.unified_radix_cache.UnifiedRadixCache"
_BATCH = "managers.schedule_batch.ScheduleBatch"
_SCHEDULER = "managers.scheduler.Scheduler"
_ADDER = "managers.scheduler_components.prefill_admission.PrefillAdder"

# The parameters of the functions that the linker hooks. If one differs, the engine runs without the cache.
_HOOKED = {
    f"{_WRAPPER}.commit_completed_offloads": ("self", "successes"),
    f"{_WRAPPER}.prefetch": ("self", "req"),
    f"{_CACHE}.match_prefix": ("self", "params"),
    f"{_CACHE}.insert": ("self", "params"),
    f"{_CACHE}.check_hicache_events": ("self",),
    f"{_CACHE}._evict": ("self", "params", "demand", "satisfied"),
    f"{_CACHE}._evict_device_leaf": ("self", "node_id", "tracker"),
    f"{_BATCH}.check_decode_mem": ("self", "selected_indices"),
    f"{_SCHEDULER}.process_paused_linker_io": ("self",),
    f"{_ADDER}._select_prefill_admission": (
        *("self", "req", "total_tokens", "host_hit_length", "window_host_hit_lengths"),
        *("truncation_align_size", "has_chunked_req", "state_slots"),
    ),
}

# Those of the methods that SGLang calls on the linker while it serves.
_IMPLEMENTED = {
    f"{_LINKER}.submit_lookup": ("self", "rid", "transfers", "peer_hint"),
    f"{_LINKER}.select_prefetch_path": ("self", "result", "num_pages", "prefetch_size", "reduce"),
    f"{_LINKER}.offload": ("self", "transfers", "session_id"),
}


# Hooks. They stay installed for the life of the process, whichever linker a cache has.


def _linker_of(wrapper: Any) -> KvtierLinker | None:
    """Return the linker of SGLang's UnifiedCacheLinkerWrapper, which may be None, if it is a running one of ours."""
    linker = wrapper.cache_linker if wrapper is not None else None
    is_running = isinstance(linker, KvtierLinker) and not linker._is_closed
    return linker if is_running else None


def _admission_of(cache: Any) -> Admission | None:
    linker = _linker_of(getattr(cache, "linker", None))
    return linker._admission if linker is not None else None


def _give_up(admission: Admission, error: Exception) -> None:
    """Let the queued requests compute their hits. All ranks get here together; `admission` says why."""
    log_failure("admitting the queued requests", error)
    admission.reset()


def _on_offloads_committed(wrapper: Any, successes: list[bool]) -> None:
    if linker := _linker_of(wrapper):
        with logging_failure("ending a save"):
            linker._saves.settle(wrapper.cache, successes)


def _on_inserted(result: Any, cache: Any, params: Any) -> None:
    linker = _linker_of(cache.linker)
    if linker is None:
        return
    with logging_failure("following SGLang's cache"):
        # SGLang has locked the tree node for `publish_inserted_kv`, which does nothing. A decode engine might
        # never poll to find that out.
        cache.linker._finish_publications(len(cache.linker.pending_publications))
        if result.last_device_node is not None:
            linker._inserted(cache, params, result)


def _look_up(look_up: Callable[[Any, Any], None], wrapper: Any, req: Any) -> None:
    """SGLang looks up a request that it queues, or one that `Admission` loads."""
    linker = _linker_of(wrapper)
    if linker is None:
        look_up(wrapper, req)
        return

    admission = linker._admission
    if admission is not None and not admission.is_looking_up:
        if admission.postpones_lookup(req):
            return
        try:
            admission.enqueue(wrapper.cache, req)
        except Exception as e:
            _give_up(admission, e)
    with logging_failure("lookup"):
        linker._purges.begin(req)
    look_up(wrapper, req)


def _poll(poll: Callable[[Any], None], cache: Any) -> None:
    """SGLang polls the offloads, lookups and loads, as it does once per step, before it chooses a batch."""
    linker = _linker_of(cache.linker)
    if linker is not None and linker._exclusive is not None:
        linker._exclusive.begin_step()  # the poll starts loads, which evict
    if admission := _admission_of(cache):
        admission.begin_postponed_lookups(cache)
    poll(cache)
    if linker is not None:
        linker._step(cache)


def _on_paused(scheduler: Any) -> None:
    """SGLang is paused. It no longer polls its loads, but would refuse to flush until they have ended."""
    cache = scheduler.tree_cache
    linker = _linker_of(getattr(cache, "linker", None))
    if linker is None or linker._admission is None:
        return
    try:
        if cache.linker.prefetches:
            linker._end_transfers(cache)
        linker._admission.update(cache)  # requests can be aborted during a pause
    except Exception as e:
        _give_up(linker._admission, e)


def _match(match: Callable[[Any, Any], Any], cache: Any, params: Any) -> Any:
    """SGLang matches a prefix against its tree, to rank a request or to start it."""
    result = match(cache, params)
    admission = _admission_of(cache)
    if admission is None:
        return result
    try:
        return admission.present(cache, params.req, result)
    except Exception as e:
        _give_up(admission, e)
        return result


def _select(select: Callable[..., Any], adder: Any, req: Any, **options: Any) -> Any:
    """SGLang decides whether the next request in its order has room, and how much of it to prefill."""
    select_request = functools.partial(select, adder, req, **options)
    admission = _admission_of(adder.tree_cache)
    if admission is None:
        return select_request()
    try:
        return admission.admit(adder, req, select_request, options["state_slots"])
    except Exception as e:
        _give_up(admission, e)
        return without_admission(select_request, options["host_hit_length"])


def _can_decode(has_room: Callable[[Any, Any], bool], batch: Any, selected_indices: list[int] | None = None) -> bool:
    """SGLang asks whether some requests of a batch have room for a step. If not, it retracts or aborts some."""
    fits = has_room(batch, selected_indices)
    linker = _linker_of(batch.tree_cache.linker)
    if fits or linker is None:
        return fits

    # A retraction costs less than ending all transfers. But SGLang aborts the last request, and any that cannot resume.
    with logging_failure("ending the transfers"):
        is_last_request = selected_indices is not None and len(selected_indices) == 1
        can_all_resume = all(req.beam_group is None and req.resumable_by_reprefill for req in batch.reqs)
        if can_all_resume and not is_last_request:
            return fits
        linker._end_transfers(batch.tree_cache)
    return has_room(batch, selected_indices)


def _evict(evict: Callable[..., Any], cache: Any, *args: Any, **options: Any) -> Any:
    """SGLang makes room in its pools. It may reuse the freed slots as soon as this returns."""
    linker = _linker_of(cache.linker)
    if linker is None or linker._exclusive is None:
        return evict(cache, *args, **options)
    return linker._exclusive.evict(functools.partial(evict, cache, *args, **options))


def _on_leaf_evicted(cache: Any, node_id: int, tracker: Any) -> None:
    linker = _linker_of(cache.linker)
    if linker is None or linker._exclusive is None:
        return
    with logging_failure("saving evicted pages"):  # only reading the tree can fail, and does so on all ranks
        linker._exclusive.on_leaf_evicted(cache, node_id)


def create(*args: Any, **options: Any) -> KvtierLinker:
    """Return a linker, given SGLang's arguments. Raises what KvtierLinker does, also if SGLang's interface differs."""
    check_interface(KvtierLinker, SGLANG_LINKER, find_mismatches(_HOOKED | _IMPLEMENTED))
    return KvtierLinker(*args, **options)


class KvtierLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """Implements UnifiedCacheLinker. SGLang calls it from its scheduler thread."""

    load_mode = "prefetch"
    supported_load_modes = ("prefetch",)  # a failed layer-wise load would abort its request
    prefetch_async_lookup = True
    layer_done_counter = None
    _chosen_policy: str | None = None  # the user's prefetch_policy

    @property
    def prefetch_policy(self) -> str:
        """When SGLang stops waiting for a load. Its default timeout would expire loads that wait for their turn."""
        return self._chosen_policy or "wait_complete"

    @prefetch_policy.setter
    def prefetch_policy(self, policy: str) -> None:
        # SGLang assigns its default in the same way as the user's choice.
        if "prefetch_policy" in (linker_factory.get_startup_linker_config() or {}):
            self._chosen_policy = policy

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
            UncacheableError: The engine cannot have the cache.
        """
        options = Options(extra_config or {}, "linker_extra_config")
        settings = CommonSettings.parse(options)
        Release.parse(options)  # `inert` has applied these settings
        revision = options.text("revision")
        pinning = PinSettings.parse(options)
        engine_url = options.engine_url()
        self._policy = RequestPolicy(RequestSettings.parse(options), metrics.count_ignored_field)
        checks_nan = options.choice("check_nan", (True, False))
        is_exclusive = options.choice("exclusive", (False, True))
        options.reject_unknown()

        self.forward_stream = forward_stream
        self._is_closed = False

        weights.watch()
        try:
            if (scheduler := weights.scheduler()) is not None:
                side_state.check_model(server_args, scheduler)
            pools = DevicePools(server_args, params, components)
            engine = keys.identify(revision, params=params)
        except IncompatibleError as e:
            raise UncacheableError(str(e)) from e

        observe(f"{_WRAPPER}.commit_completed_offloads", _on_offloads_committed)
        observe(f"{_CACHE}.insert", _on_inserted, after=True)
        observe(f"{_SCHEDULER}.process_paused_linker_io", _on_paused)
        wrap(f"{_WRAPPER}.prefetch", _look_up)
        wrap(f"{_CACHE}.check_hicache_events", _poll)
        wrap(f"{_CACHE}.match_prefix", _match)
        wrap(f"{_ADDER}._select_prefill_admission", _select)
        wrap(f"{_BATCH}.check_decode_mem", _can_decode)
        if is_exclusive:
            wrap(f"{_CACHE}._evict", _evict)
            observe(f"{_CACHE}._evict_device_leaf", _on_leaf_evicted)

        self._is_on_gpu = pools.device.type == "cuda"
        self._rank = pools.rank
        self._page_tokens = params.page_size
        if not checks_nan:
            pools.checks.clear()
        log.info("kvtier: the check for NaN covers %s", describe_coverage(pools.checks.values()))
        layout = _layout(pools, params, engine)
        instance = engine.instance(engine_url, layout.block_tokens) if engine_url and pools.rank == 0 else None
        self._client = settings.connect(
            "sglang",
            engine_version=sglang.__version__[:64],
            ranks=(pools.rank,),
            instance=instance,
            setting_digests=engine.setting_digests,
        )
        weights.report_updates_to(self._client)
        link = NodeLink(self._client, settings.salt, layout)
        link.announcement = f"kvtier: caching {layout.model}; parts per page: {len(layout.parts)}"
        if pools.rank == 0 and not is_exclusive:  # an exclusive node holds other pages than the GPUs, so any size helps
            link.size_check = SizeCheck(pools.stored_bytes, _local_replica(server_args, pools))
        if pools.ranks > 1:
            compare_ranks(params.attn_tp_cache_group or params.tp_cache_group, link.cache_identity())
        self.pools = dict.fromkeys(pools.names)  # SGLang transfers only the pools named here

        # A save locks its state. Only if this is set does SGLang count the free states before it admits a request.
        # Otherwise it crashes when slow saves have locked them all.
        self.publishes_inserted_kv = "mamba" in map(str, pools.names)
        self._transfers = Transfers(link, pools, _among_workers(pinning, server_args, pools))
        self._sessions = SessionTracker(self._client, link.namespace) if pools.rank == 0 else None
        self._request_params: weakref.WeakKeyDictionary[Any, SessionParams | None] = weakref.WeakKeyDictionary()
        self._purges = PurgeFence(self._client)
        self._saves = Saves(
            self._transfers,
            self._purges,
            rank=pools.rank,
            checks_nan=checks_nan,
            offers_prefix=not is_exclusive,
            has_priority=lambda chain: self._policy.has_priority(_session_fields(chain), chain.session),
            record_ready=self.record_transfer_ready,
            on_saved=lambda chain, hashes: self._record(self._session_of(chain), hashes),
        )
        self._exclusive: ExclusiveCache | None = None
        if is_exclusive:
            self._exclusive = ExclusiveCache(
                self._saves, self._transfers, pools.rank, params, self.record_transfer_ready
            )

        self._load_timeout = settings.fetch_timeout if options.is_set("fetch_timeout") else LOAD_TIMEOUT

        rate = PrefillRate(settings.prefill_rate)
        self._timer = PrefillTimer(rate, overlaps=runtime_context.get_schedule().launches_before_result)
        self._hits = Hits(
            link,
            self._transfers,
            rate,
            rank=pools.rank,
            local_parts=_local_parts(server_args, pools),
            block_tokens=params.page_size,
            load_timeout=self._load_timeout,
            scheduler=scheduler,
        )
        # Outside an engine there is no queue, so a request loads on arrival.
        self._admission = Admission(scheduler, self._hits, is_exclusive) if scheduler is not None else None

        check_page_size(params.page_size, params.token_to_kv_pool_allocator.get_kvcache())

    def record_transfer_ready(self) -> Any:
        """Return SGLang's TransferReady. A thread that waits for its own events would spin for a whole forward pass."""
        if not self._is_on_gpu:
            return super().record_transfer_ready()

        device = unified_cache_linker.device_module
        indices_ready, forward_done = device.Event(blocking=True), None
        indices_ready.record()
        if self.forward_stream is not None:
            forward_done = device.Event(blocking=True)
            forward_done.record(self.forward_stream)
        return unified_cache_linker.TransferReady(indices_ready, forward_done)

    # The scheduler's steps.

    def _step(self, cache: Any) -> None:
        """Never raises."""
        if self._exclusive is not None:
            with logging_failure("following SGLang's cache"):
                self._exclusive.step(cache)

        # A paused engine polls its offloads, but chooses no batch.
        scheduler = weights.scheduler()
        if self._admission is None or scheduler.pause_state.paused:
            return
        with logging_failure("measuring the prefill rate"):
            self._timer.on_step(scheduler.last_batch, time.monotonic())
        try:
            self._admission.step(cache)
        except Exception as e:
            _give_up(self._admission, e)

    def _end_transfers(self, cache: Any) -> None:
        """Cancel the loads, and wait for the lookups and saves, so that the linker holds none of SGLang's slots."""
        wrapper = cache.linker
        if self._admission is not None:
            self._admission.cancel_loads(cache)
        self._transfers.wait()

        if wrapper.pending_offloads:
            cache._commit_linker_offloads()
        wrapper.check_prefetch_events()

    # Lookups.

    def submit_lookup(self, rid: str, transfers: list[Any], peer_hint: str | None = None) -> Future[Answer] | None:
        """Start looking for the restorable prefix lengths. None is a miss."""
        try:
            chain = callers.lookup_chain(_keys_of(transfers))
            hashes = keys.hash_keys(chain.keys)
            prompt = Prompt(hashes[: _usable_blocks(chain) * BLOCK_HASH_BYTES], chain.first)
            if self._admission is not None and self._admission.is_looking_up:
                return self._hits.lookup(chain.request, prompt, is_due=True)

            self._record(self._session_of(chain), hashes[: chain.first * BLOCK_HASH_BYTES], prompt=hashes)
            return self._hits.lookup(chain.request, prompt, is_due=self._admission is None)
        except Exception as e:
            log_failure("lookup", e)
        return None

    def lookup(self, rid: str, transfers: list[Any]) -> list[int]:
        """Wait for the restorable prefix lengths. SGLang calls this only if prefetch_async_lookup is turned off."""
        answer = self.submit_lookup(rid, transfers)
        return answer.result() if answer is not None else []

    def select_prefetch_path(
        self, result: list[int], num_pages: int, prefetch_size: Any, reduce: Callable[[torch.Tensor, Any], None]
    ) -> tuple[int, Callable[[list[Any]], Future[bool] | None] | None]:
        """Choose the longest prefix that all ranks have found, and give them rank 0's key for its reads.

        SGLang's default chooses the same prefix, but then repeats the lookup on its scheduler thread.
        """
        pages, is_in_memory, key = agree(result, num_pages, self._rank, reduce)
        if not pages:
            return 0, None
        assert isinstance(result, Answer)  # SGLang replaces it only with a miss

        # Count the hit as used, or the saves of the pages that it displaces might evict it from the node.
        prompt, end = result.prompt, result.prompt.first + pages
        if self._exclusive is not None:
            with logging_failure("lookup"):
                self._transfers.touch(prompt.hashes[: end * BLOCK_HASH_BYTES], prompt.first)

        if self._admission is not None:
            try:
                is_due = self._admission.on_hit(result.request, end * self._page_tokens, is_in_memory)
            except Exception as e:
                _give_up(self._admission, e)
                is_due = False
            if not is_due:
                return 0, None

        return pages, functools.partial(self._load, Turn(key, result.source))

    # Loads.

    def _load(self, turn: Turn, transfers: list[Any]) -> Future[bool] | None:
        """Start loading pages into the transfers' slots. None makes SGLang compute them."""
        try:
            chain = callers.load_chain(_keys_of(transfers))
            hashes = keys.hash_keys(chain.keys)
            session = self._session_of(chain)
            pages = Pages.of(chain, hashes, transfers, self.record_transfer_ready)
            load = self._transfers.load(pages, self._load_timeout, turn)
        except Exception as e:
            log_failure("load", e)
            return None

        def on_ended(_: Future[bool]) -> None:
            if load.is_unwanted:
                return
            if load.result():
                self._record(session, hashes)
            else:
                self._hits.on_load_failed(chain.request, len(chain.keys))

        load.add_done_callback(on_ended)
        return load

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
        try:
            return self._saves.offload(callers.offload_chain(_keys_of(transfers), session_id), transfers)
        except Exception as e:  # in reading the tree, so on all ranks, and before this offload was queued
            log_failure("save", e)
            return False

    def num_completed_offloads(self) -> int:
        return self._saves.count_completed()

    def pop_completed_offload(self) -> bool:
        """Return the oldest offload's result. SGLang asks once all ranks have completed it."""
        return self._saves.pop()

    def _inserted(self, cache: Any, params: Any, result: Any) -> None:
        """Follow an insertion into the radix tree, given SGLang's InsertParams and InsertResult."""
        node = result.last_device_node
        load = callers.inserted_load()
        chain = load or callers.inserting_chain(cache, params.session_id)
        if load is not None:
            self._saves.loaded(load, kept_blocks=result.prefix_len // cache.page_size)
        else:
            self._saves.offer(chain, node)

        if self._exclusive is None:
            return
        if load is not None:
            self._exclusive.split_load(cache, params.key, load.first * cache.page_size)

        # Without a request there is no purge fence, and a later save would be unsafe.
        permit = self._saves.permit_of(chain) if chain.request is not None else None
        self._exclusive.inserted(cache, node, permit)

    def _session_of(self, chain: callers.Chain) -> SessionParams | None:
        """Return the session and retention of a chain's request. Only rank 0 applies them."""
        if self._sessions is None:
            return None
        if chain.request is None:
            return self._parse_session(chain)

        # Parse each request once, so that an ignored field is counted once.
        if chain.request not in self._request_params:
            self._request_params[chain.request] = self._parse_session(chain)
        return self._request_params[chain.request]

    def _parse_session(self, chain: callers.Chain) -> SessionParams | None:
        try:
            return self._policy.session_params(_session_fields(chain), chain.session)
        except InvalidError as e:
            log_failure("opening a session", e)
            return None

    def _record(self, params: SessionParams | None, stored: bytes, prompt: bytes = b"") -> None:
        """Extend a session or a priority to the stored chain, in the background. prompt opens a new session.

        SGLang does not report the end of a request, so each call stands for a request of its own.
        """
        if params is None or self._sessions is None:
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
        if self._is_closed:
            return
        self._transfers.wait()
        self._forget_tree()
        weights.record_flush()

    def _forget_tree(self) -> None:
        self._saves.reset()
        if self._exclusive is not None:
            self._exclusive.reset()

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True

        if self._admission is not None:
            self._admission.reset()
        self._transfers.close()
        self._hits.close()
        self._forget_tree()
        if self._sessions is not None:
            self._sessions.close()
        self._client.close()


def _among_workers(pinning: PinSettings, server_args: Any, pools: DevicePools) -> PinSettings:
    """Add this rank's place among the workers that share the machine's driver, in all data-parallel replicas."""
    workers = max(server_args.tp_size * server_args.dp_size, pools.ranks)
    return dataclasses.replace(pinning, rank=pools.device.index or pools.rank, workers=workers)


def _local_replica(server_args: Any, pools: DevicePools) -> int:
    """Return the index of this rank's data-parallel replica among those on its server."""
    local_replicas = max(server_args.tp_size * server_args.dp_size // server_args.nnodes // pools.ranks, 1)
    return int((runtime_context.get_parallel().dp_rank or 0) % local_replicas)


def _local_parts(server_args: Any, pools: DevicePools) -> int:
    """Return a mask of the parts that the ranks on rank 0's server read."""
    local_ranks = max(server_args.tp_size // server_args.nnodes, 1)
    return sum(1 << index for index, part in enumerate(pools.parts) if min(part.ranks) < local_ranks)


def _usable_blocks(chain: callers.Chain) -> int:
    """Return how many blocks of a lookup's chain SGLang would use as a hit."""
    if chain.request is None:
        return len(chain.keys)
    return int(max(max_hit_tokens(chain.request, chain.cache) // chain.cache.page_size, chain.first))


def _session_fields(chain: callers.Chain) -> dict[str, Any]:
    given = chain.fields if isinstance(chain.fields, dict) else {}
    return {name: given[name] for name in _SESSION_FIELDS if name in given}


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
