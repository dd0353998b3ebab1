"""A secondary tier for vLLM's offloading connector, which keeps chunks evicted from the host pool.

    --kv-transfer-config '{"kv_connector": "OffloadingConnector", "kv_connector_module_path": "kvtier.vllm_tier",
      "kv_role": "kv_both", "kv_load_failure_policy": "recompute", "kv_connector_extra_config": {
        "spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 8589934592, "blocks_per_chunk": 4,
        "secondary_tiers": [{"type": "KvtierTier", "module_path": "kvtier.vllm_tier"}]}}'

Each row of vLLM's host region (one chunk, all ranks) is one page. Lookups and copies run on
background threads, so vLLM's scheduler never blocks. Every job finishes, and its rows are not
touched after it is reported. An unavailable node causes misses.

The node decides once whether a load is worth its wait, as for the connector, and an admitted load is finished.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import queue
import threading
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import blake3
import numpy as np
from vllm.v1.kv_offload import base as offload
from vllm.v1.kv_offload.tiering import base

from kvtier._integration import admission
from kvtier._integration.batch_loads import BatchLoader
from kvtier._integration.logs import log_failure, use_vllm_logger
from kvtier._integration.prefill import PrefillRate
from kvtier._integration.settings import CommonSettings, Options
from kvtier._integration.sizing import SizeCheck
from kvtier._memory.extents import ByteArray
from kvtier._util.threads import start_pool
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.hostrows import HostRows, find_mapping_fd
from kvtier.types import EngineInstance, Layout, LoadKey, Mode, Namespace, Part, Tier, WriteOutcome
from kvtier.vllm import compat, release
from kvtier.vllm.identity import check_causal, engine_identity
from kvtier.vllm.offloading_events import OffloadingEvents
from kvtier.vllm.prefill import PrefillTimer
from kvtier.vllm.salts import media_is_unhashed, salted_hashes
from kvtier.vllm.weights import WeightTracker

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.kv_offload.base import OffloadingEvent, OffloadingSpec, OffloadKey, ReqContext, ScheduleEndContext
    from vllm.v1.kv_offload.tiering.base import JobResult, TransferJob
    from vllm.v1.request import Request

_PAGE_FORMAT_VERSION = 1  # bump when the contents of a page change
_STORE_THREADS = 4
_LOAD_THREADS = 32  # a load waits for its turn at the node, which decides and orders only the loads that it sees
_STORE_TIMEOUT = 1.0  # seconds to wait for space; vLLM cannot reuse the rows meanwhile
_ENGINE_KEY = "engine"  # config key injected by prepare_tier
_CONFIG_NAME = "the tier's configuration"


class EngineRequests:
    """An engine's requests by ID, which is all that vLLM tells a tier about them. Used on the scheduler thread.

    Attributes:
        weights: Identifies the weights behind each request's salt.
        prefill: The speed at which the engine computes the requests.
    """

    def __init__(self, weights: WeightTracker, has_adapters: bool, prefill: PrefillRate, max_step_tokens: int) -> None:
        self.weights = weights
        self.prefill = prefill
        self._has_adapters = has_adapters
        self._prefill_timer = PrefillTimer(prefill, max_step_tokens)
        self._requests: dict[str, Request] = {}

    def add(self, request: Request) -> None:
        """Identify the weights of a request that vLLM is about to look up or run."""
        if not self._requests:  # the engine has been idle
            self._prefill_timer.discard()
        self.weights.identify(request)
        self._requests[request.request_id] = request

    def remove(self, request_id: str) -> None:
        self._requests.pop(request_id, None)

    def on_step(self, step: SchedulerOutput) -> None:
        """Note a step that vLLM has scheduled."""
        for request in self.weights.prepare_step(step):
            self.add(request)

        scheduled = step.num_scheduled_tokens.items()
        chunks = [(self._requests[name], tokens) for name, tokens in scheduled if tokens > 1 and name in self._requests]
        self._prefill_timer.on_step(chunks, time.monotonic())

    def salt(self, request_id: str) -> bytes:
        """Return a request's salt. It is random if the request is unknown and may have an adapter."""
        if (request := self._requests.get(request_id)) is not None:
            return self.weights.salt(request) or b""  # prepare_tier rules out None
        return os.urandom(16) if self._has_adapters else self.weights.base_salt


def prepare_tier(config: dict[str, Any], vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> EngineRequests:
    """Add the engine's identity to a tier's configuration, and return the table of requests that the tier will use.

    Raises:
        IncompatibleError: The engine cannot have the tier.
    """
    compat.check_interface(KvtierTier, compat.TIER)
    if media_is_unhashed(vllm_config):
        raise IncompatibleError(
            "vLLM does not hash media with --no-enable-prefix-caching and --mm-processor-cache-gb 0 "
            "together, so different inputs would collide: remove one of the two flags"
        )
    check_causal(vllm_config, kv_cache_config)
    use_vllm_logger()
    weights = WeightTracker(vllm_config, is_only_cache=False)
    prefill = PrefillRate(Options(config, _CONFIG_NAME).number("prefill_rate", 0))
    max_step_tokens = vllm_config.scheduler_config.max_num_batched_tokens
    requests = EngineRequests(weights, vllm_config.lora_config is not None, prefill, max_step_tokens)
    engine = engine_identity(vllm_config, kv_cache_config, weights.revision)
    config[_ENGINE_KEY] = engine | {"requests": requests, "setting_digests": weights.setting_digests}
    config[_ENGINE_KEY] |= {
        "gpu_blocks": kv_cache_config.num_blocks,
        "local_replica": vllm_config.parallel_config.data_parallel_rank_local or 0,
    }
    return requests


@dataclass
class _Lookup:
    """A lookup of one key, shared by requests. `found` is None while it is pending."""

    sequence: int  # distinguishes this lookup from earlier ones of the same key
    requests: set[str] = field(default_factory=set)
    found: bool | None = None


class KvtierTier(base.SecondaryTierManager):  # type: ignore[misc]
    """Implements SecondaryTierManager. Created by vLLM in the scheduler process."""

    medium = offload.Medium.STORAGE

    def __new__(cls, *_: Any, **__: Any) -> KvtierTier:
        compat.check_interface(cls, compat.TIER)
        instance: KvtierTier = super().__new__(cls)
        return instance

    def __init__(self, offloading_spec: OffloadingSpec, tier_type: str, **config: Any) -> None:
        use_vllm_logger()
        base_params = set(inspect.signature(base.SecondaryTierManager.__init__).parameters)
        base_config = {k: config.pop(k) for k in list(config) if k in base_params}
        engine = config.pop(_ENGINE_KEY, None)
        options = Options(config, _CONFIG_NAME)
        settings = CommonSettings.parse(options)
        for key in ("allow_untested_version", "fail_on_untested_version"):  # applied by kvtier.vllm_tier
            options.choice(key, (False, True))
        locality = options.text("locality")
        events = options.choice("enable_kv_events", (False, True))
        url = options.engine_url()
        options.reject_unknown()

        super().__init__(offloading_spec, tier_type=tier_type, **base_config)
        if locality:
            self.locality = offload.Locality(locality)
        if not engine:
            raise IncompatibleError(
                "vLLM's built-in connector does not pass the engine configuration to this tier: add "
                '"kv_connector_module_path": "kvtier.vllm_tier" next to "kv_connector": '
                '"OffloadingConnector" in --kv-transfer-config'
            )

        primary_kv_view: memoryview = self._primary_kv_view
        rows, self._row_bytes = primary_kv_view.shape or (0, 0)
        self._rows: ByteArray = np.frombuffer(primary_kv_view.cast("B"), np.uint8).reshape(rows, self._row_bytes)
        self._layout = _build_layout(offloading_spec, self._row_bytes, engine)
        self._salt = settings.salt
        self._load_timeout = settings.fetch_timeout if options.is_set("fetch_timeout") else admission.LOAD_TIMEOUT
        groups, chunk_blocks = offloading_spec.config.groups, offloading_spec.config.cache.blocks_per_chunk
        self._chunk_tokens = {group.group_id: group.tokens_per_block * chunk_blocks for group in groups}
        instance = None
        if url:
            model, aliases = self._layout.model, self._layout.aliases
            instance = EngineInstance(url.partition("://")[2], model, url, 0, engine["dp_rank"], aliases)
        self._client = settings.connect(
            "vllm-tier", fences=True, instance=instance, setting_digests=engine.get("setting_digests")
        )
        self._loader = BatchLoader(self._client)
        gpu_bytes = engine.get("gpu_blocks", 0) * self._row_bytes // chunk_blocks
        self._size_check = SizeCheck(gpu_bytes, engine.get("local_replica", 0))
        self._size_check.run(self._client)

        # If the host region is a shared file, the node reads stored rows directly from it.
        region_fd = find_mapping_fd(self._rows.ctypes.data)
        self._host_rows = HostRows(self._client, region_fd, self._row_bytes, rows) if region_fd is not None else None
        self._registered: Namespace | None = None
        self._register_lock = threading.Lock()

        # Used only by the scheduler thread.
        self._requests: EngineRequests = engine["requests"]
        self._requests.weights.report_to(self._client)
        self._base_salt = b""  # that the event subscribers know of
        self._lookups: dict[OffloadKey, _Lookup] = {}
        self._request_keys: dict[str, set[OffloadKey]] = {}
        self._began_after: dict[str, int] = {}  # by request; see Client.latest_purge
        self._queued_lookups: list[tuple[OffloadKey, int, bytes]] = []  # key, sequence and salt
        self._batches_in_flight = self._last_sequence = 0
        self._jobs: dict[int, tuple[TransferJob, Future[None]]] = {}
        self._loads: dict[int, LoadKey] = {}  # of those jobs that are loads
        spec_events = getattr(offloading_spec, "kv_events_config", None)
        events_enabled = events and bool(getattr(spec_events, "enable_kv_cache_events", False))
        self._events = (
            OffloadingEvents(self._client, self._namespace, self.medium, self.locality) if events_enabled else None
        )

        # Results from the background threads.
        self._lookup_results: queue.SimpleQueue[list[tuple[OffloadKey, int, bool]]] = queue.SimpleQueue()
        # Each entry is (job result, newly stored keys, their salt).
        self._finished: queue.SimpleQueue[tuple[JobResult, list[OffloadKey], bytes]] = queue.SimpleQueue()
        self._lookup_thread = start_pool(1, "kvtier-tier-lookup")
        self._store_threads = start_pool(_STORE_THREADS, "kvtier-tier-store")
        self._load_threads = start_pool(_LOAD_THREADS, "kvtier-tier-load")
        self.failed_jobs = 0

    def _namespace(self) -> Namespace:
        with self._register_lock:
            if self._registered is None:
                self._registered = self._client.register(self._layout, self._salt)
                self._size_check.run(self._client)  # in case the node has started after the engine
            return self._registered

    # Lookups are sent at the end of a step and collected in a later one.

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> offload.LookupResult:
        self._collect_lookups()
        lookup = self._lookups.get(key)
        if lookup is None or (lookup.found is False and req_context.req_id not in lookup.requests):
            # A miss is final only for the requests that saw it. A new request looks again.
            self._last_sequence += 1
            lookup = self._lookups[key] = _Lookup(self._last_sequence, lookup.requests if lookup is not None else set())
            self._queued_lookups.append((key, lookup.sequence, self._requests.salt(req_context.req_id)))

        lookup.requests.add(req_context.req_id)
        self._request_keys.setdefault(req_context.req_id, set()).add(key)
        if lookup.found is None:
            return offload.LookupResult.RETRY
        return offload.LookupResult.HIT if lookup.found else offload.LookupResult.MISS

    def on_schedule_end(self, context: ScheduleEndContext) -> None:
        self._collect_lookups()
        batch = [lookup for lookup in self._queued_lookups if self._is_current(*lookup[:2])]
        self._queued_lookups = []
        if batch:
            self._batches_in_flight += 1
            self._lookup_thread.submit(self._lookup_batch, batch)

    def _is_current(self, key: OffloadKey, sequence: int) -> bool:
        """Return whether a lookup is still wanted and has not been replaced by a newer one."""
        lookup = self._lookups.get(key)
        return lookup is not None and lookup.sequence == sequence

    def _lookup_batch(self, batch: list[tuple[OffloadKey, int, bytes]]) -> None:
        found: set[OffloadKey] = set()
        try:
            for salt in {salt for _, _, salt in batch}:
                keys = [key for key, _, other in batch if other == salt]
                tiers = self._client.lookup(self._namespace(), salted_hashes(keys, salt), mode=Mode.SET).tiers
                found.update(key for key, tier in zip(keys, tiers, strict=True) if tier is not Tier.NONE)
        except Exception as e:  # always deliver a result, because requests wait for it
            log_failure("lookup", e)
        self._lookup_results.put([(key, sequence, key in found) for key, sequence, _ in batch])

    def _collect_lookups(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                results = self._lookup_results.get_nowait()
                self._batches_in_flight -= 1
                for key, sequence, found in results:
                    if self._is_current(key, sequence):
                        self._lookups[key].found = found

    def on_new_request(self, req_context: ReqContext) -> Any:
        self._began_after[req_context.req_id] = self._client.latest_purge()
        return compat.tier_request_context()

    def on_request_finished(self, req_context: ReqContext) -> None:
        self._began_after.pop(req_context.req_id, None)
        self._requests.remove(req_context.req_id)
        for key in self._request_keys.pop(req_context.req_id, ()):
            lookup = self._lookups.get(key)
            if lookup is not None:
                lookup.requests.discard(req_context.req_id)
                if not lookup.requests:
                    del self._lookups[key]

    # Transfers.

    def submit_store(self, job_metadata: TransferJob) -> None:
        began_after = self._began_after.get(job_metadata.req_context.req_id)
        chain = compat.offload_keys(job_metadata.req_context)
        self._submit(job_metadata, self._store_threads, partial(self._store, began_after=began_after, chain=chain))

    def submit_load(self, job_metadata: TransferJob) -> None:
        if not compat.allocate_rows(job_metadata):  # vLLM expects a success, and tries again later
            self._finished.put((base.JobResult(job_metadata.job_id, True), [], b""))
            return

        # vLLM does not say where in its prompt a load begins, so it is priced as the cheapest part.
        work = admission.prefill_work(0, self._count_tokens(job_metadata.keys))
        max_wait = self._max_wait(work)
        load = admission.new_load_key(time.time(), work / self._requests.prefill.for_ordering)
        self._loads[job_metadata.job_id] = load
        deadline = time.monotonic() + self._load_timeout  # includes time queued for a thread
        self._submit(
            job_metadata, self._load_threads, partial(self._load, load=load, max_wait=max_wait, deadline=deadline)
        )

    def _count_tokens(self, keys: Iterable[OffloadKey]) -> int:
        """Return the tokens that a load covers. Each KV cache group has its own keys for the same tokens."""
        chunks = Counter(map(offload.get_offload_group_idx, keys))
        return max((count * self._chunk_tokens[group] for group, count in chunks.items()), default=0)

    def _max_wait(self, work: float) -> float:
        """Return the argument of `Client.admit_load` for a new load, which would take so much work to compute."""
        prefill = self._requests.prefill
        if not prefill.is_known:
            return 0

        # A tier does not see which of the queued requests vLLM will compute, so it counts none of them.
        worthwhile_wait = admission.max_wait(work / prefill.tokens_per_second, 0, len(self._loads))
        return min(worthwhile_wait, self._load_timeout)  # a load that runs into its timeout only wastes reads

    def _submit(self, job: TransferJob, threads: ThreadPoolExecutor, transfer: Any) -> None:
        keys = list(job.keys)
        rows = [int(row) for row in job.chunk_ids]
        salt = self._requests.salt(job.req_context.req_id)
        self._jobs[job.job_id] = job, threads.submit(self._run, job, transfer, keys, rows, salt)

    def _run(self, job: TransferJob, transfer: Any, keys: list[OffloadKey], rows: list[int], salt: bytes) -> None:
        """Run a transfer on a background thread and queue its result, also if it fails."""
        start = time.monotonic()
        succeeded = [False] * len(keys)
        new_keys = []
        try:
            if len(rows) != len(keys) or any(not 0 <= row < len(self._rows) for row in rows):
                raise InvalidError(
                    f"job {job.job_id}: want one row below {len(self._rows)} for each of {len(keys)} keys, "
                    f"got {len(rows)} rows"
                )
            succeeded, new_keys = transfer(keys, rows, salt)
        except Exception as e:  # an unreported job would hold its rows forever
            log_failure("load" if job.is_promotion else "store", e)
        self._finished.put((self._job_result(job, keys, succeeded, time.monotonic() - start), new_keys, salt))

    def _job_result(self, job: TransferJob, keys: list[OffloadKey], succeeded: list[bool], seconds: float) -> JobResult:
        succeeded_keys = [key for key, ok in zip(keys, succeeded, strict=True) if ok]
        return base.JobResult(
            job.job_id,
            len(succeeded_keys) == len(keys),
            successful_keys=succeeded_keys if job.is_promotion and len(succeeded_keys) < len(keys) else None,
            transfer_time=seconds,
            transfer_bytes=len(succeeded_keys) * self._row_bytes,
        )

    def _store(
        self, keys: list[OffloadKey], rows: list[int], salt: bytes, began_after: int | None, chain: list[OffloadKey]
    ) -> tuple[list[bool], list[OffloadKey]]:
        """Store rows of the request whose keys are chain. Returns each key's success, and the keys that are new."""
        # vLLM keeps a job's keys in a set, but the node takes each block for the parent of the next.
        positions = {key: position for position, key in enumerate(chain)}
        row_by_key = dict(zip(keys, rows, strict=True))
        ordered = sorted(keys, key=lambda key: (offload.get_offload_group_idx(key), positions.get(key, 0)))
        rows = [row_by_key[key] for key in ordered]

        def fill(index: int, part: int, page: ByteArray) -> None:
            page[:] = self._rows[rows[index]]

        hashes = salted_hashes(ordered, salt)
        parent = self._parent_of(ordered[0], chain, salt) if keys else b""
        if self._host_rows is not None:
            outcomes = self._host_rows.store(self._namespace(), hashes, rows, _STORE_TIMEOUT, began_after, parent)
        else:
            outcomes = self._client.write(
                self._namespace(), hashes, fill, parent=parent, timeout=_STORE_TIMEOUT, began_after=began_after
            )
        new_keys = [key for key, outcome in zip(ordered, outcomes, strict=True) if outcome is WriteOutcome.COMMITTED]
        stored = {key for key, outcome in zip(ordered, outcomes, strict=True) if outcome.stored}
        return [key in stored for key in keys], new_keys

    def _parent_of(self, key: OffloadKey, chain: list[OffloadKey], salt: bytes) -> bytes:
        """Return the hash of the key before `key` in its KV cache group, or b"" if there is none."""
        group = offload.get_offload_group_idx(key)
        earlier = reversed(chain[: chain.index(key)] if key in chain else [])
        return next((salted_hashes([k], salt)[0] for k in earlier if offload.get_offload_group_idx(k) == group), b"")

    def _load(
        self, keys: list[OffloadKey], rows: list[int], salt: bytes, load: LoadKey, max_wait: float, deadline: float
    ) -> tuple[list[bool], list[OffloadKey]]:
        """Copy pages into rows. Returns each key's success and, to match `_store`, an empty list."""
        hashes = salted_hashes(keys, salt)
        succeeded = [False] * len(keys)
        remaining = max(deadline - time.monotonic(), 0)  # 0 fetches only resident pages
        lease = self._loader.fetch(self._namespace(), hashes, load, max_wait, timeout=remaining)
        for index in range(min(lease.rows, len(rows))):
            page = lease.page(index)
            if page is not None:
                self._rows[rows[index]] = page
                succeeded[index] = True
            del page
        lease.release()  # raises LostError, failing the whole job, if a slot was reused
        return succeeded, []

    def _announce_new_weights(self) -> None:
        """Tell the event subscribers if the stored chunks no longer match."""
        if self._requests.weights.base_salt != self._base_salt:
            self._base_salt = self._requests.weights.base_salt
            if self._events is not None:
                self._events.clear()

    def get_finished_jobs(self) -> Iterable[JobResult]:
        self._announce_new_weights()
        results = []
        with contextlib.suppress(queue.Empty):
            while True:
                result, new_keys, salt = self._finished.get_nowait()
                job, _ = self._jobs.pop(result.job_id, (None, None))
                self._loads.pop(result.job_id, None)
                results.append(result)
                if not result.success:
                    self.failed_jobs += 1
                    self._mark_misses(job, result)
                if self._events is not None and new_keys and salt.startswith(self._base_salt):
                    self._events.stored(salted_hashes(new_keys, salt), new_keys)
        return results

    def _mark_misses(self, job: TransferJob, result: JobResult) -> None:
        """Turn keys that failed to load into misses for the requests that wait for them."""
        if job is None or not job.is_promotion:
            return
        loaded = set(result.successful_keys or ())
        for key in job.keys:
            if key not in loaded and key in self._lookups:
                self._lookups[key].found = False

    def has_pending_work(self) -> bool:
        has_events = self._events is not None and self._events.pending()
        return (
            has_events
            or bool(self._jobs or self._queued_lookups or self._batches_in_flight)
            or not self._lookup_results.empty()
        )

    def take_events(self) -> Iterable[OffloadingEvent]:
        return self._events.take_events() if self._events is not None else ()

    def drain_jobs(self) -> None:
        """Wait for running jobs, fail queued ones, and check the weights before they are used again.

        vLLM calls this only when it resets its caches, for example after a weight update.
        """
        self._cancel_or_await_jobs()
        self._requests.weights.mark()

    def _cancel_or_await_jobs(self) -> None:
        """Fail the queued jobs, end the waits of loads, and wait for the running jobs."""
        for job, future in list(self._jobs.values()):
            if future.cancel():
                result = self._job_result(job, list(job.keys), succeeded=[False] * len(job.keys), seconds=0.0)
                self._finished.put((result, [], b""))
        for load in self._loads.values():  # they could otherwise wait for minutes
            self._client.end_load(load)
        wait([future for _, future in self._jobs.values() if not future.cancelled()])

    def shutdown(self) -> None:
        """Stop the threads and disconnect. Idempotent."""
        self._cancel_or_await_jobs()
        if self._events is not None:
            self._events.close()
        for threads in (self._lookup_thread, self._load_threads, self._store_threads):
            threads.shutdown()
        if self._host_rows is not None:
            self._host_rows.close()
        self._client.close()
        self._rows = np.empty((0, 0), np.uint8)  # vLLM unmaps the region next


def _build_layout(spec: OffloadingSpec, row_bytes: int, engine: dict[str, Any]) -> Layout:
    """Build the namespace layout. It omits the hash function, since different functions never collide."""
    config = spec.config
    parallel = config.parallel
    cache = config.cache
    groups = config.groups
    shape = [
        f"tp{parallel.tp_size}pp{parallel.pp_size}pcp{parallel.pcp_size}dcp{parallel.dcp_size}",
        f"world{parallel.world_size}",
        f"replicated{int(getattr(config, 'replicated_layout', False))}",
        f"canonical{int(getattr(config, 'canonical_layout', False))}",
        f"hash{cache.tokens_per_hash}x{cache.blocks_per_chunk}",
        f"block{config.worker_kv_bytes_per_block}",
    ]
    layers = [f"{g.group_id} {g.tokens_per_block}\n" + "\n".join(g.layer_names) for g in groups]
    blocks = "\n\n".join((engine["blocks"], *layers))
    blocks_digest = blake3.blake3(blocks.encode()).hexdigest(8)
    order = getattr(config, "kv_cache_layout", None) or "default"
    return Layout(
        model=engine["model"],
        aliases=tuple(engine.get("aliases", ())),
        revision=engine["revision"],
        kv_dtype=str(config.model.dtype).removeprefix("torch."),
        attention="hybrid" if len(groups) > 1 else "gqa",
        layers=max(sum(len(g.layer_names) for g in groups), 1),
        engine_layout=f"vllm-{release.name()}-offload/{order}/{'/'.join(shape)}/{blocks_digest}",
        engine_epoch=_PAGE_FORMAT_VERSION,
        tensor_parallel=max(parallel.tp_size, 1),
        pipeline_parallel=max(parallel.pp_size, 1),
        hash_algorithm="vllm/offload-key",
        block_tokens=max(g.tokens_per_block for g in groups) * cache.blocks_per_chunk,
        parts=(Part("row", row_bytes),),
    )
