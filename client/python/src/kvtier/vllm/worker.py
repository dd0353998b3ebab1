"""The worker side of the vLLM connector. It runs the scheduler's plans for one rank."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import queue
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch
from vllm.distributed import parallel_state

from kvtier._integration import blocks
from kvtier._integration.compat import run_without_cache
from kvtier._integration.cpu_copies import Cause
from kvtier._integration.jobs import Shard
from kvtier._integration.loader import Load, Loader
from kvtier._integration.logs import log_failure
from kvtier._integration.nans import Findings, PageCheck, describe_coverage
from kvtier._integration.pinning import PinSettings
from kvtier._integration.saver import Saver
from kvtier._integration.sharing import CacheIdentity
from kvtier.errors import IncompatibleError, InvalidError, KvtierError
from kvtier.lease import Lease
from kvtier.types import UNIT_BYTES, Tier
from kvtier.vllm import metrics, nans, release
from kvtier.vllm.compare import Comparer
from kvtier.vllm.inplace import support
from kvtier.vllm.inplace.table import PageTable
from kvtier.vllm.layout import Group, WorkerShard
from kvtier.vllm.link import connect
from kvtier.vllm.messages import StepPlan, StepReport, WorkerInfo
from kvtier.vllm.settings import Settings
from kvtier.vllm.shards import describe_shard, divide_group, token_order, whole_pages

if TYPE_CHECKING:
    from vllm.config import VllmConfig

log = logging.getLogger("kvtier")

_LOAD_THREADS = 2  # concurrent copies


def current_rank(vllm_config: VllmConfig) -> int:
    """Return this worker's rank within its engine, as pp_rank * tp_size + tp_rank."""
    stage_start = parallel_state.get_pp_group().rank_in_group * vllm_config.parallel_config.tensor_parallel_size
    return int(stage_start + parallel_state.get_tensor_model_parallel_rank())


def _device_uuid(device: torch.device) -> str:
    """Return a GPU's UUID, since the node may number devices differently. Empty for other devices."""
    return str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else ""


def _pin_settings(vllm_config: VllmConfig, settings: Settings, rank: int, page_bytes: int) -> PinSettings:
    """Return the settings for one of the workers that share this machine's driver, in all data-parallel ranks."""
    parallel = vllm_config.parallel_config
    return dataclasses.replace(
        settings.pinning,
        page_bytes=page_bytes or UNIT_BYTES,
        rank=(parallel.data_parallel_rank_local or 0) * parallel.world_size + rank,
        workers=parallel.world_size * max(parallel.data_parallel_size_local, 1),
    )


@torch.inference_mode()  # type: ignore[untyped-decorator]
def _check_round_trip(group_blocks: blocks.Blocks, layers: Sequence[torch.Tensor], device: torch.device) -> None:
    """Copy block 1 to a page and that to block 3, and check the result through vLLM's own tensors.

    This also loads the copy kernels. Loading one later would stall the steps that are running.

    Raises:
        IncompatibleError: Block 3 differs from block 1, or block 2 has changed.
        Exception: The check could not run.
    """
    by_block = [layer.unflatten(0, (group_blocks.count, -1))[1:4].view(torch.uint8) for layer in layers]
    try:
        for layer in by_block:
            layer.copy_(torch.from_numpy(np.random.default_rng().integers(256, size=layer.shape, dtype=np.uint8)))
        before = [layer.clone() for layer in by_block]

        page = np.empty(group_blocks.slot_bytes, np.uint8)
        address = np.array([page.ctypes.data])
        blocks.record_event(device).synchronize()
        with contextlib.closing(blocks.new_copier(device, len(page))) as copier:
            copier.save(group_blocks, np.array([1]), address)
            copier.load(group_blocks, np.array([3]), address)

        if not all(torch.equal(layer, old[[0, 1, 0]]) for layer, old in zip(by_block, before, strict=True)):
            raise IncompatibleError("a block did not survive a round trip, so loads would give wrong tokens")
    finally:
        # Random bytes include NaN, which spreads even from the entries that attention masks.
        for layer in by_block:
            layer.zero_()


class Worker:
    """Starts one rank's loads and saves, and collects their results for the scheduler.

    vLLM calls it from the model thread. During a step, no method waits for the node or for a copy.
    """

    def __init__(
        self,
        vllm_config: VllmConfig,
        settings: Settings,
        groups: Sequence[Group],
        caches: Mapping[str, torch.Tensor],
        block_count: int,
        in_place_unsupported_reason: str,
        connectors: tuple[str, ...] = (),
    ) -> None:
        """Describe the rank's KV cache, connect to the node and start the transfer threads.

        Raises:
            IncompatibleError: The caches cannot be copied, or load_mode requires in-place reads and
                they are not supported.
        """
        rank = current_rank(vllm_config)
        self._device = next((cache.device for cache in caches.values()), torch.device("cpu"))
        self._shards: dict[Shard, blocks.Blocks] = {}
        self._described: dict[WorkerShard, Group] = {}  # each with only its own layers
        self._problem = ""
        self._connectors = connectors
        self._rank = rank
        self._reported_cache: CacheIdentity | None = None
        try:
            for group in (part for whole in groups for part in divide_group(vllm_config, whole, caches)):
                pages = whole_pages(group, caches, block_count)
                group_blocks = blocks.Blocks(group.layer_bytes, pages, block_count)
                self._check_copies(group_blocks, [pages[name] for name in group.specs])
                shard = describe_shard(vllm_config, group, rank, caches)
                group_blocks.token_order = token_order(vllm_config.parallel_config, group, shard, rank)
                self._described[shard], self._shards[shard] = group, group_blocks
        except Exception as e:
            if release.is_tested():
                raise
            self._problem = f"the KV cache of vLLM {release.name()} failed a check ({e})"
            run_without_cache(self._problem, fatal=settings.fail_on_untested_version)

        self._table = self._enable_in_place(vllm_config, settings, groups, caches, in_place_unsupported_reason)

        self.link = connect(
            settings,
            vllm_config.kv_transfer_config.engine_id,
            ranks=(rank,),
            device_pool=True,
            device=_device_uuid(self._device),
            pool_near=next((cache.data_ptr() for cache in caches.values()), 0),
            max_lease_duration=math.inf,  # mapped pages are read for as long as requests share them
        )
        slot_bytes = max((shard.slot_bytes for shard in self._shards.values()), default=0)
        self._reports: queue.SimpleQueue[StepReport] = queue.SimpleQueue()
        self._pinner = blocks.start_pinner(
            self.link.client, self._device, _pin_settings(vllm_config, settings, rank, slot_bytes), self._count_cause
        )
        save_copier, *load_copiers = (
            blocks.new_copier(self._device, slot_bytes, self._pinner, self._count_buffered)
            for _ in range(1 + _LOAD_THREADS)
        )
        self._plan: StepPlan | None = None  # of the running step
        checks: dict[Shard, PageCheck] = {}
        if settings.check_nan:
            checks = {shard: nans.page_check(vllm_config, group) for shard, group in self._described.items()}
        self._reported_check_seconds = 0.0
        self.nan_coverage = describe_coverage(checks.values())
        log.info("the check for NaN covers %s", self.nan_coverage)
        self.saver = Saver(self.link, rank, self._shards, save_copier, self._report_save, checks, self._report_findings)
        self._finished_loads: queue.SimpleQueue[Load] = queue.SimpleQueue()
        self._in_place_tier = Tier[settings.in_place_tier.upper()]
        self._loader = Loader(
            self.link,
            self._shards,
            load_copiers,
            self._finished_loads.put,
            device_kind="host" if self._device.type == "cpu" else self._device.type,
            in_place_tier=self._in_place_tier,
        )
        described = {shard: self._shards[shard] for shard in self._described}
        self.comparer = Comparer(vllm_config, self._described, described, caches, self._loader, self._report_spot_check)
        self._short_loads: dict[str, int] = {}  # by request, the ID of the first missing block
        self._short_loads_reported: set[str] = set()  # vLLM knows their missing blocks

    def _check_copies(self, group_blocks: blocks.Blocks, layers: Sequence[torch.Tensor]) -> None:
        """Do the round trip. On a tested release, it raises only if the bytes differ."""
        try:
            _check_round_trip(group_blocks, layers, self._device)
        except Exception as e:
            if isinstance(e, IncompatibleError) or not release.is_tested():
                raise
            log.warning("cannot check copies with a round trip, so serving starts without that check: %s", e)

    def _enable_in_place(
        self,
        vllm_config: VllmConfig,
        settings: Settings,
        groups: Sequence[Group],
        caches: Mapping[str, torch.Tensor],
        unsupported_reason: str,
    ) -> PageTable | None:
        """Switch the attention layers to in-place reads. Returns None if loads must copy instead."""
        layers = vllm_config.compilation_config.static_forward_context
        shard_blocks = list(self._shards.values())
        unsupported_reason = unsupported_reason or support.cache_unsupported_reason(groups, shard_blocks, layers)
        if unsupported_reason and settings.load_mode == "in_place" and release.is_tested():
            raise IncompatibleError(
                f"cannot read pages in place because {unsupported_reason}; or set kvtier.load_mode to auto"
            )
        if unsupported_reason:
            log.info("loads copy pages, because %s", unsupported_reason)
            return None

        table = PageTable(shard_blocks, settings.max_borrowed_bytes)
        for name, cache in caches.items():
            layers[name].impl.read_through(table, cache)
        log.info("attention reads up to %d blocks in place from %s", table.capacity, settings.in_place_tier.upper())
        if platform := support.unverified_platform(vllm_config):
            log.warning("in-place attention is unverified %s", platform)
        return table

    def start_loads(self, plan: StepPlan) -> None:
        """Begin a step: apply the scheduler's plan and queue its loads."""
        self.finish_step(late=True)  # with speculative decoding, vLLM skips wait_for_save on early pipeline stages
        self._plan = plan
        if (cache := self.link.cache_identity()) != self._reported_cache:
            self._reported_cache = cache
            self._reports.put(StepReport(caches=[(self._rank, cache)]))
        if plan.describe:
            info = WorkerInfo(
                list(self._described),
                self._max_virtual_blocks(),
                self._problem,
                self._connectors,
                self.comparer.obstacle,
            )
            self._reports.put(StepReport(workers=[info]))
        if plan.layout is not None:
            self.link.layout = plan.layout

        if plan.loads:
            writable = blocks.record_event(self._device)  # earlier steps may still use the blocks
            for job in plan.loads:
                self._loader.submit(job, writable)
        for key in plan.cancelled_loads:
            self._loader.cancel(key)

    def _max_virtual_blocks(self) -> int:
        """Return how many pages this worker can map, which the device pool limits too."""
        if self._table is None:
            return 0
        if self._in_place_tier is Tier.HBM:
            with contextlib.suppress(KvtierError):  # without a pool, mappings fail and are copied instead
                pool = self.link.client.pool()
                slot_bytes = max(shard.slot_bytes for shard in self._shards.values())
                return min(self._table.capacity, pool.max_extents * (pool.extent_bytes // slot_bytes))
        return self._table.capacity

    def finish_step(self, late: bool = False) -> None:
        """Queue the step's saves and spot checks, and remove the mappings that the scheduler has freed. Idempotent.

        Called once the step's computation is queued on the device. It also reports the mappings
        whose leases have ended. late means that the next step has begun.
        """
        plan = self._plan
        self._plan = None
        if plan is None:
            return

        if plan.saves:
            self.saver.submit(plan.saves, blocks.record_event(self._device))

        for spot_check in plan.spot_checks:
            if late:  # a spot check holds no reference, so vLLM may have reused its block
                self._report_spot_check(spot_check.request, None)
            else:
                self.comparer.submit(spot_check)

        if self._table is not None:
            if revoked := self._table.check_leases():
                self._reports.put(StepReport(revoked_mappings=revoked))
            for mapping_id in plan.freed_mappings:
                self._table.unmap(mapping_id)

    def take_finished_loads(self) -> tuple[set[str], set[str]]:
        """Return the requests whose copies have finished since the last call, and those that must start over.

        Mappings are reported to the scheduler instead, which decides for all workers together.
        """
        finished = self._short_loads_reported
        self._short_loads_reported = set()
        failed = set()
        while not self._finished_loads.empty():
            load = self._finished_loads.get()
            job = load.job
            if job.mapping_id:
                self._reports.put(StepReport(mapped=[(job.request, self._map(load))]))
                continue

            self._reports.put(StepReport(counts=load.counts))
            if load.complete:
                finished.add(job.request)
            elif job.keeps_prefix:
                (ids,) = job.blocks.values()
                self._short_loads[job.request] = ids[load.loaded_rows]
                self._reports.put(StepReport(short_loads=[(job.request, load.loaded_rows)]))
            else:
                failed.add(job.request)
        return finished | failed, failed

    def take_missing_blocks(self) -> set[int]:
        """Return the first missing block of each load that ended early. vLLM recomputes from there on.

        Such a load is reported as finished only afterwards, in whichever order vLLM asks.
        """
        missing = set(self._short_loads.values())
        self._short_loads_reported |= self._short_loads.keys()
        self._short_loads.clear()
        return missing

    def _map(self, load: Load) -> bool:
        """Point a load's virtual blocks at its pages, and return whether that succeeded."""
        assert self._table is not None
        if not load.complete:
            return False
        lease = load.lease if load.lease is not None else Lease(parts=0)  # a stage without a KV cache has none
        try:
            self._table.map(load.job.mapping_id, lease, load.pages)
        except InvalidError as e:
            lease.release(wait=False, device_idle=True)
            log_failure("reading in place", e)
            return False
        self._reports.put(StepReport(counts=load.counts))
        return True

    def _report_save(self, job_id: int, failed_mask: int, written_bytes: int) -> None:
        self._reports.put(StepReport(saves=[(job_id, failed_mask)], counts=[("saved_bytes", written_bytes)]))

    def _report_findings(self, job_id: int, findings: Findings) -> None:
        before, self._reported_check_seconds = self._reported_check_seconds, self.saver.check_seconds
        counts = [("nan_check_seconds", self._reported_check_seconds - before)]
        self._reports.put(StepReport(findings=[(job_id, findings)], counts=counts))

    def _report_spot_check(self, request: str, error: float | None) -> None:
        self._reports.put(StepReport(spot_checks=[(request, error)]))

    def _count_buffered(self, size: int) -> None:
        self._reports.put(StepReport(counts=[("buffered_bytes", size)]))

    def _count_cause(self, cause: Cause, change: int) -> None:
        self._reports.put(StepReport(counts=[(metrics.cpu_copy_gauge(cause), change)]))

    def take_report(self) -> StepReport | None:
        """Return what has happened since the last call, if anything."""
        report = StepReport()
        while not self._reports.empty():
            report = report.aggregate(self._reports.get())
        return report or None

    def wait_for_jobs(self) -> None:
        """Wait for the saves and spot checks so far, which use memory that sleep mode unmaps."""
        self.saver.wait_for_jobs()
        self.comparer.wait_for_jobs()

    def close(self) -> None:
        self._loader.cancel_all()  # the comparer waits for its own loads
        self.comparer.close()
        self._loader.close()
        self.saver.close()
        if self._table is not None:
            self._table.close()
        if self._pinner is not None:
            self._pinner.close()
        self.link.client.close()
