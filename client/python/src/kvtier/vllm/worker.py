"""The worker side of the vLLM connector. It runs the scheduler's plans for one rank."""

from __future__ import annotations

import logging
import math
import queue
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from vllm.distributed import parallel_state

from kvtier._integration.logs import log_failure
from kvtier.errors import IncompatibleError, InvalidError
from kvtier.vllm import blocks
from kvtier.vllm.inplace import support
from kvtier.vllm.inplace.table import PageTable
from kvtier.vllm.layout import Group, describe_shard
from kvtier.vllm.link import NodeLink
from kvtier.vllm.loader import Loader
from kvtier.vllm.messages import StepPlan, StepReport, WorkerInfo
from kvtier.vllm.saver import Saver
from kvtier.vllm.settings import Settings

log = logging.getLogger("kvtier")

_LOAD_THREADS = 2  # concurrent loads


def current_rank(vllm_config: Any) -> int:
    """Return this worker's rank within its engine, as pp_rank * tp_size + tp_rank."""
    stage_start = parallel_state.get_pp_group().rank_in_group * vllm_config.parallel_config.tensor_parallel_size
    return int(stage_start + parallel_state.get_tensor_model_parallel_rank())


def _device_uuid(device: torch.device) -> str:
    """Return a GPU's UUID, since the node may number devices differently. Empty for other devices."""
    return str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else ""


class Worker:
    """Starts one rank's loads and saves, and collects their results for the scheduler.

    vLLM calls it from the model thread. During a step, no method waits for the node or for a copy.
    """

    def __init__(
        self,
        vllm_config: Any,
        settings: Settings,
        groups: Sequence[Group],
        caches: Mapping[str, torch.Tensor],
        block_count: int,
        in_place_unsupported_reason: str,
    ) -> None:
        """Describe the rank's KV cache, connect to the node and start the transfer threads.

        Raises:
            IncompatibleError: The caches cannot be copied, or load_mode requires in-place reads and
                they are not supported.
        """
        rank = current_rank(vllm_config)
        tensor_parallel = vllm_config.parallel_config.tensor_parallel_size
        self._shards = {
            describe_shard(group, rank, tensor_parallel): blocks.Blocks(group.layer_bytes, caches, block_count)
            for group in groups
            if group.specs
        }
        self._device = next((cache.device for cache in caches.values()), torch.device("cpu"))
        self._table = self._enable_in_place(vllm_config, settings, groups, caches, in_place_unsupported_reason)

        self.link = NodeLink(
            settings,
            vllm_config.kv_transfer_config.engine_id,
            ranks=(rank,),
            device_pool=self._table is not None and settings.in_place_tier == "hbm",
            device=_device_uuid(self._device),
            pool_near=next((cache.data_ptr() for cache in caches.values()), 0),
            max_lease_duration=math.inf,  # mapped pages are read for as long as requests share them
        )
        slot_bytes = max((shard.slot_bytes for shard in self._shards.values()), default=0)
        self._pinner = blocks.start_pinner(self.link.client, self._device, settings.register_memory)
        save_copier, *load_copiers = (
            blocks.new_copier(self._device, slot_bytes, self._pinner, self._count_buffered)
            for _ in range(1 + _LOAD_THREADS)
        )
        self._reports: queue.SimpleQueue[StepReport] = queue.SimpleQueue()
        self._plan: StepPlan | None = None  # of the running step
        self.saver = Saver(self.link, rank, self._shards, save_copier, self._reports.put)
        self._loader = Loader(self.link, settings, self._shards, load_copiers)

    def _enable_in_place(
        self,
        vllm_config: Any,
        settings: Settings,
        groups: Sequence[Group],
        caches: Mapping[str, torch.Tensor],
        unsupported_reason: str,
    ) -> PageTable | None:
        """Switch the attention layers to in-place reads. Returns None if loads must copy instead."""
        layers = vllm_config.compilation_config.static_forward_context
        shard_blocks = list(self._shards.values())
        unsupported_reason = unsupported_reason or support.cache_unsupported_reason(groups, shard_blocks, layers)
        if unsupported_reason and settings.load_mode == "in_place":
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
        self.finish_step()  # with speculative decoding, vLLM skips wait_for_save on early pipeline stages
        self._plan = plan
        if plan.describe:
            capacity = self._table.capacity if self._table is not None else 0
            self._reports.put(StepReport(workers=[WorkerInfo(list(self._shards), capacity)]))
        if plan.layout is not None:
            self.link.layout = plan.layout

        if plan.loads:
            writable = blocks.record_event(self._device)  # earlier steps may still use the blocks
            for job in plan.loads:
                self._loader.submit(job, writable)

    def finish_step(self) -> None:
        """Queue the step's saves and remove the mappings that the scheduler has freed. Idempotent.

        Called once the step's computation is queued on the device. It also reports the mappings
        whose leases have ended.
        """
        plan = self._plan
        self._plan = None
        if plan is None:
            return

        if plan.saves:
            computed = blocks.record_event(self._device)
            for job in plan.saves:
                self.saver.submit(job, computed)

        if self._table is not None:
            if revoked := self._table.check_leases():
                self._reports.put(StepReport(revoked_mappings=revoked))
            for mapping_id in plan.freed_mappings:
                self._table.unmap(mapping_id)

    def take_finished_loads(self) -> tuple[set[str], set[str]]:
        """Return the requests whose loads have finished since the last call, and those of them that failed.

        Failures are never reported by block, because vLLM would then recompute into virtual blocks.
        """
        loaded = set()
        failed = set()
        for job, pages in self._loader.take_finished():
            if pages is not None and job.mapping_id:
                assert self._table is not None
                try:
                    self._table.map(job.mapping_id, pages.lease, pages.shards.values())
                except InvalidError as e:
                    log_failure("reading in place", e)
                    pages = None

            if pages is None:
                failed.add(job.request)
            else:
                loaded.add(job.request)
                counter = "in_place_bytes" if job.mapping_id else "copied_bytes"
                self._reports.put(StepReport(counts=[(counter, pages.size)]))
        return loaded | failed, failed

    def _count_buffered(self, size: int) -> None:
        self._reports.put(StepReport(counts=[("buffered_bytes", size)]))

    def take_report(self) -> StepReport | None:
        """Return what has happened since the last call, if anything."""
        report = StepReport()
        while not self._reports.empty():
            report = report.aggregate(self._reports.get())
        return report or None

    def close(self) -> None:
        self._loader.close()
        self.saver.close()
        if self._table is not None:
            self._table.close()
        if self._pinner is not None:
            self._pinner.close()
        self.link.client.close()
