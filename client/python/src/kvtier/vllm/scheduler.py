"""The scheduler side of the vLLM connector. It tracks requests and plans each step's transfers."""

from __future__ import annotations

import itertools
import logging
import math
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any

from kvtier._integration.logs import log_failure
from kvtier._integration.sessions import SessionParams, SessionTracker
from kvtier.errors import InvalidError
from kvtier.types import EngineInstance, Tier
from kvtier.vllm import handover, identity
from kvtier.vllm.events import EventPublisher
from kvtier.vllm.fetcher import Fetch, Fetcher
from kvtier.vllm.inplace.virtual_blocks import VirtualBlockPool
from kvtier.vllm.layout import layout_builder, stored_groups
from kvtier.vllm.link import NodeLink
from kvtier.vllm.messages import LoadJob, StepPlan, StepReport, WorkerInfo
from kvtier.vllm.metrics import Metrics, Stats
from kvtier.vllm.salts import HashSalts
from kvtier.vllm.saves import RequestSaveState, SavePlanner
from kvtier.vllm.settings import Settings

log = logging.getLogger("kvtier")

_MAX_LOADS = 3  # per request; after repeated preemptions it is recomputed
_MAX_REFETCHES = 3  # per request, when vLLM evicts its own part of the prefix during a fetch
_PREFETCH_WINDOW = 32  # queued requests to prefetch for; later ones would evict the earlier ones


@dataclass(eq=False)
class _Request:
    """The connector's state for one of vLLM's requests."""

    save_state: RequestSaveState
    handover: handover.Handover | None = None
    prefetched: bool = False
    fetch: Fetch | None = None  # until vLLM allocates blocks
    refetches: int = 0
    num_cached_blocks: int = 0  # in vLLM's own cache, as of the last match_tokens call
    loads: int = 0
    has_unused_load: bool = False  # a load has started and no step has used it yet
    load_failed: bool = False
    yields_to: list[_Request] | None = None  # requests that must run before it is recomputed; see _must_yield
    computed_tokens: int = 0  # tokens that are valid after its last scheduled step
    has_stale_blocks: bool = False  # its blocks predate a weight update


@dataclass
class _Load:
    """A load that the workers are running. It can outlive an aborted request."""

    owner: _Request
    fetch: Fetch
    blocks: int
    in_place: bool  # the pages are mapped instead of copied
    started: float


class Scheduler:
    """Decides what each request loads and saves.

    A request passes through `on_new_request`, `match_tokens` (which polls a background fetch),
    `on_allocated` (which starts the load) and `on_finished`. In every step, `plan_step` sends jobs
    to the workers and `on_step_output` applies their reports. Block indexes and counts refer
    to request.block_hashes.

    vLLM's scheduler calls the methods serially. None of them waits for the node.
    """

    def __init__(self, vllm_config: Any, kv_cache_config: Any, settings: Settings, manager: Any) -> None:
        """manager is vLLM's KVCacheManager."""
        self._groups = stored_groups(vllm_config, kv_cache_config)
        self._build_layout = layout_builder(vllm_config, kv_cache_config, self._groups)
        self._block_tokens: int = kv_cache_config.hash_block_size
        self._alignment = math.lcm(*(group.span for group in self._groups))
        self._manager = manager
        self._role = settings.role
        self._maps_hbm = settings.in_place_tier == "hbm"
        self._salts = HashSalts.from_config(vllm_config)
        parallel = vllm_config.parallel_config
        self._worker_count = parallel.tensor_parallel_size * parallel.pipeline_parallel_size
        self._workers: list[WorkerInfo] = []

        instance = None
        if settings.engine_url:
            instance = EngineInstance(
                id=settings.engine_url.partition("://")[2],
                model=identity.checkpoint_name(vllm_config.model_config),
                url=settings.engine_url,
                block_size=self._block_tokens,
                dp_rank=parallel.data_parallel_index,
            )
            log.info("registering %s for route lookups of model %s", instance.url, instance.model)
        self._is_routed = instance is not None
        self._session_ttl = settings.session_ttl

        self.link = NodeLink(settings, vllm_config.kv_transfer_config.engine_id, staging_bytes=4096, instance=instance)
        self.metrics = Metrics()
        self.event_publisher: EventPublisher | None = None
        if getattr(vllm_config.kv_events_config, "enable_kv_cache_events", False):
            # vLLM keeps few recurrent states, so a router must not expect one for each block.
            attention_groups = [group for group in self._groups if not group.recurrent]
            self.event_publisher = EventPublisher(
                self.link.client, self.link.namespace, attention_groups, self._block_tokens
            )
        self._sessions = SessionTracker(self.link.client, self.link.namespace)
        self._fetcher = Fetcher(self.link, settings, self.metrics)
        self._saves = SavePlanner(manager, self._groups, self._worker_count, self.metrics, self.event_publisher)
        self._virtual_blocks = VirtualBlockPool(manager)

        self._requests: dict[str, _Request] = {}
        self._queued: dict[str, _Request] = {}  # not yet looked up, in order of arrival
        self._loads: dict[str, _Load] = {}
        self._plan = StepPlan(describe=True)

    # Request lifecycle.

    def on_new_request(self, request: Any) -> None:
        self._saves.set_idle(False)
        tracked = self._requests[request.request_id] = _Request(RequestSaveState(request, salt=None))
        tracked.save_state.salt = self._salts.for_request(request)
        if tracked.save_state.salt is not None:
            self._queued[request.request_id] = tracked
            if self.link.layout is not None:
                self._apply_params(tracked)

    def _apply_params(self, tracked: _Request) -> None:
        """Open the request's session and accept its handover. Invalid parameters are logged and ignored."""
        state = tracked.save_state
        params = state.request.kv_transfer_params
        if not isinstance(params, dict):
            params = {}

        # The proxy routes by X-Session-ID, which vLLM passes on. Clients never close such sessions.
        fields = params.get("kvtier")
        if self._is_routed and state.request.session_id and isinstance(fields, dict | None):
            fields = {"session": state.request.session_id, "ttl": self._session_ttl} | (fields or {})

        try:
            if (session := SessionParams.parse(fields)) is not None:
                state.retention = session.retention
                state.session = self._sessions.begin(
                    session, state.hashes(0, state.request.num_tokens // self._block_tokens)
                )
        except InvalidError as e:
            log_failure("opening a session", e)

        try:
            if params.get(handover.KEY) is not None:
                received = handover.Handover.parse(params[handover.KEY])
                if received.namespace != self.link.fingerprint():
                    raise InvalidError(
                        f"the prefill engine on node {received.node} shares no pages with this one: use the same "
                        "model, vLLM release, parallel sizes, block size and salt"
                    )
                tracked.handover = received
        except InvalidError as e:
            self.metrics.add("failed_handovers")
            log_failure("handover", e)

    def _max_loadable_blocks(self, tokens: int) -> int:
        """Return the longest prefix that can be loaded, in blocks. vLLM must compute the last token."""
        return (tokens - 1) // self._block_tokens // self._alignment * self._alignment

    def match_tokens(self, request: Any, computed: int) -> int | None:
        """Return how many tokens beyond computed can be loaded, or None while that is not known."""
        if self.link.layout is None:
            return None
        tracked = self._requests[request.request_id]
        self._queued.pop(request.request_id, None)
        if tracked.load_failed and self._must_yield(tracked):
            return None
        first = tracked.num_cached_blocks = computed // self._block_tokens

        # vLLM has evicted blocks that the fetch assumed to be cached, so start over.
        if tracked.fetch is not None and first < tracked.fetch.first:
            tracked.refetches += 1
            self._drop_fetch(tracked)

        end = min(self._max_loadable_blocks(request.num_tokens), len(request.block_hashes))
        out_of_attempts = tracked.loads >= _MAX_LOADS or tracked.refetches > _MAX_REFETCHES
        if end <= first or out_of_attempts or tracked.save_state.salt is None:
            return 0

        if tracked.fetch is None:
            tracked.fetch = Fetch(tracked.save_state.hashes(0, end), first, tracked.handover, time.monotonic())
        if not self._fetcher.poll(tracked.fetch):
            return None
        tracked.handover = None
        return max(tracked.fetch.end - first, 0) * self._block_tokens

    def _must_yield(self, tracked: _Request) -> bool:
        """Return whether a request whose load has failed must let other loaded requests run first.

        Recomputing can take more blocks than vLLM reserved for the load, because mapped pages and
        pages outside a sliding window take none. vLLM stops at the first queued request that does not
        fit, so it would never reach the loaded requests behind it, which hold the missing blocks.

        The request yields only to the loads that existed when vLLM first retried it, so it cannot
        starve. Later loads are admitted only if they leave enough blocks for it.

        This also updates `tracked.yields_to`: the first call records those requests, and later calls
        remove the ones that have since been scheduled, failed to load or finished.
        """
        candidates = self._requests.values() if tracked.yields_to is None else tracked.yields_to
        tracked.yields_to = [other for other in candidates if other.has_unused_load]
        return bool(tracked.yields_to)

    def _drop_fetch(self, tracked: _Request) -> None:
        if tracked.fetch is not None:
            self._fetcher.release(tracked.fetch)
            tracked.fetch = None

    def on_allocated(self, request: Any, external_tokens: int) -> None:
        """Start the request's load, if vLLM has accepted one from this connector."""
        tracked = self._requests[request.request_id]
        tracked.computed_tokens = 0
        tracked.has_stale_blocks = False
        fetch = tracked.fetch
        if not external_tokens:
            self._drop_fetch(tracked)
            return

        assert fetch is not None
        assert fetch.lease is not None

        # vLLM may accept fewer tokens than were matched. It then writes to the rest of the last
        # block, so the pages cannot be read in place.
        first = tracked.num_cached_blocks
        surplus_tokens = -external_tokens % (self._block_tokens * self._alignment)
        end = first + (external_tokens + surplus_tokens) // self._block_tokens
        job = LoadJob(
            request.request_id, fetch.lease.adopt_token, fetch.first, fetch.block_hashes[fetch.first : end], {}
        )
        already_cached = [0] * (first - fetch.first)  # vLLM has cached these since the fetch started
        if not surplus_tokens:
            job.mapping_id = self._virtual_blocks.map_blocks(request.request_id, first, end, len(already_cached))
        tables = self._manager.get_blocks(request.request_id).blocks
        job.blocks = {
            group.index: already_cached + group.block_ids(tables[group.index], first, end) for group in self._groups
        }

        self._plan.loads.append(job)
        self._loads[request.request_id] = _Load(tracked, fetch, end - first, bool(job.mapping_id), time.monotonic())
        self._fetcher.admit(fetch)
        tracked.fetch = None
        tracked.loads += 1
        tracked.has_unused_load = True

    def hit_tiers(self, request: Any) -> dict[Tier, int]:
        """Return the tokens of the request's load by the tier in which they were found."""
        load = self._loads[request.request_id]
        assert load.fetch.lease is not None
        tiers = load.fetch.lease.tiers[load.owner.num_cached_blocks - load.fetch.first :][: load.blocks]
        return {tier: blocks * self._block_tokens for tier, blocks in Counter(tiers).items()}

    def _on_load_finished(self, load: _Load, failed: bool) -> None:
        self._fetcher.release(load.fetch)
        self.metrics.add("wait_seconds", time.monotonic() - load.started)
        tracked = load.owner
        if failed:
            self.metrics.add("failed_loads")
            tracked.has_unused_load = False
            tracked.load_failed = True
            if load.in_place and self._maps_hbm:
                self._virtual_blocks.pause()

            # vLLM keeps blocks reserved for the failed load, so a second one might never be admitted.
            tracked.loads = _MAX_LOADS
            return

        self.metrics.add("loads")
        self.metrics.add("hit_tokens", load.blocks * self._block_tokens)
        if tracked.save_state.salt is not None:
            self._saves.on_loaded(
                tracked.save_state,
                load.fetch.block_hashes[: tracked.num_cached_blocks + load.blocks],
                tracked.num_cached_blocks,
            )

    def on_finished(self, request: Any) -> dict[str, Any] | None:
        """Save the remaining blocks before vLLM frees them. Returns the response's kv_transfer_params."""
        tracked = self._requests.pop(request.request_id)
        self._queued.pop(request.request_id, None)
        tracked.has_unused_load = False  # no request may keep yielding to it
        self._drop_fetch(tracked)
        if self._may_save(tracked):
            # vLLM's count includes unfinished loads, and computed_tokens includes rejected
            # speculative tokens, so take the minimum.
            computed = min(tracked.computed_tokens, request.num_computed_tokens - request.num_in_flight_tokens)
            self._saves.save_blocks(tracked.save_state, max(computed, 0) // self._block_tokens, retry_now=True)
        self._saves.finish(tracked.save_state)
        self._saves.set_idle(not self._requests)

        # A prefill engine tells the decode engine which blocks to wait for.
        params = request.kv_transfer_params
        is_prefill = self._role == "kv_producer" or (isinstance(params, dict) and params.get("do_remote_decode"))
        node = self.link.client.node
        if not (is_prefill and node and self._may_save(tracked)):
            return None
        blocks = min(self._max_loadable_blocks(request.num_prompt_tokens), tracked.save_state.next_block_to_save)
        return handover.Handover(node.hex(), self.link.fingerprint(), blocks).to_params()

    def _may_save(self, tracked: _Request) -> bool:
        return self._role != "kv_consumer" and tracked.save_state.salt is not None and not tracked.has_stale_blocks

    # Steps.

    def plan_step(self, output: Any) -> StepPlan:
        """Return the workers' instructions for the step that vLLM has just scheduled."""
        try:
            self._plan_saves(output)
            if self._queued and self.link.layout is not None:
                self._fetcher.prefetch(self._take_prefetches)
        except Exception as e:  # loads must still be sent, because requests wait for them
            log_failure("planning saves", e)

        plan = self._plan
        self._plan = StepPlan()
        plan.saves = self._saves.take_jobs()
        plan.freed_mappings = self._virtual_blocks.free_unused()
        return plan

    def _plan_saves(self, output: Any) -> None:
        """Record each scheduled request's progress, and queue saves of the blocks that the step completes."""
        for request_id, tokens in output.num_scheduled_tokens.items():
            tracked = self._requests[request_id]
            tracked.has_unused_load = False
            tracked.computed_tokens = tracked.save_state.request.num_computed_tokens + tokens
            if self._may_save(tracked):
                self._saves.save_blocks(tracked.save_state, tracked.computed_tokens // self._block_tokens)

        # Recurrent states are updated in place. vLLM reports the blocks that hold a final one.
        for request_id, states in output.kv_connector_block_state.boundary_state_offloads.items():
            if (owner := self._requests.get(request_id)) is not None and self._may_save(owner):
                for group, block, tokens in states:
                    if tokens % self._block_tokens == 0:
                        self._saves.save_mamba_state(owner.save_state, group, block, tokens // self._block_tokens)

    def _take_prefetches(self) -> list[list[bytes]]:
        """Mark the first queued requests as prefetched, and return the hashes of those that were not yet."""
        prompts = []
        for tracked in itertools.islice(self._queued.values(), _PREFETCH_WINDOW):
            if not tracked.prefetched:
                tracked.prefetched = True
                end = self._max_loadable_blocks(tracked.save_state.request.num_tokens)
                prompts.append(tracked.save_state.hashes(0, end))
        return prompts

    def on_step_output(self, output: Any) -> None:
        """Apply vLLM's KVConnectorOutput, which combines the reports of all workers."""
        report = output.kv_connector_worker_meta
        if isinstance(report, StepReport):
            for worker in report.workers:
                self._add_worker(worker)
            for job_id, failed in report.saves:
                self._saves.on_report(job_id, failed)
            for mapping_id in report.revoked_mappings:
                self._virtual_blocks.evict_from_prefix_cache(mapping_id)
            for counter, amount in report.counts:
                self.metrics.add(counter, amount)

        for request_id in output.finished_recving or ():
            if (load := self._loads.pop(request_id, None)) is not None:  # else it is another connector's
                self._on_load_finished(load, request_id in output.failed_recving)

    def _add_worker(self, worker: WorkerInfo) -> None:
        """Record a worker's description. Once all workers have reported, build the layout."""
        self._workers.append(worker)
        if len(self._workers) < self._worker_count:
            return

        layout = self._build_layout([shard for info in self._workers for shard in info.shards])
        self.link.layout = self._plan.layout = layout
        self._virtual_blocks.capacity = min(info.max_virtual_blocks for info in self._workers)
        log.info("caching %s in blocks of %d tokens and %d parts", layout.model, self._block_tokens, len(layout.parts))
        for tracked in self._queued.values():
            self._apply_params(tracked)

    def needs_step(self) -> bool:
        """Return whether an idle engine must step to exchange messages with its workers."""
        has_events = self.event_publisher is not None and self.event_publisher.pending()
        return self.link.layout is None or len(self._saves) > 0 or has_events or self._virtual_blocks.has_unused()

    def will_free_blocks(self) -> bool:
        """Return whether waiting for saves frees blocks, so that vLLM need not preempt a request."""
        return self._saves.will_free_blocks()

    def take_stats(self) -> Stats | None:
        """Return the changes to the metrics since the last call."""
        self.metrics.values.update(
            attached=int(self.link.client.attached),
            borrowed_blocks=self._virtual_blocks.size,
            pending_saves=len(self._saves),
        )
        return self.metrics.take_changes()

    def reset(self) -> bool:
        """Change the hash salt after a weight update. Returns False if a request has loaded old blocks."""
        self._salts.reset()
        self._saves.reset()
        for tracked in self._requests.values():
            state = tracked.save_state

            # vLLM can allocate blocks for a fetch some steps before it calls on_allocated.
            tracked.has_unused_load |= tracked.fetch is not None and state.request.num_computed_tokens > 0
            if not tracked.has_unused_load:
                self._drop_fetch(tracked)
            state.salt = None if tracked.has_unused_load else self._salts.for_request(state.request)
            state.next_block_to_save = state.failed_mask = 0
            tracked.has_stale_blocks = True

        if self.event_publisher is not None:
            self.event_publisher.clear()
        return not any(tracked.has_unused_load for tracked in self._requests.values())

    def close(self) -> None:
        if self.event_publisher is not None:
            self.event_publisher.close()
        self._sessions.close()
        self.link.client.close()
        self._fetcher.close()
