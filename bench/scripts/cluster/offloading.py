"""Workers for vLLM's two offloading connectors that copy at once, instead of on a GPU's streams.

The schedulers, which decide all hits and evictions, are vLLM's own.
"""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np
import torch
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.simple_kv_offload.worker import SimpleCPUOffloadWorker


class SimpleHostWorker(SimpleCPUOffloadWorker):
    """The worker of SimpleCPUOffloadConnector."""

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        # Each layer is a group of its own, so all of them are views of the same blocks.
        self._engine_pages = next(iter(kv_caches.values()))
        page = self._engine_pages[0]
        self._tier_pages = page.new_zeros(self.cpu_capacity_bytes // page.nbytes, *page.shape)

    def start_load_kv(self) -> None:
        step = self._connector_metadata
        if step.load_cpu_blocks:
            self._engine_pages[step.load_gpu_blocks] = self._tier_pages[step.load_cpu_blocks]
            self._load_hwm = step.load_event

    def wait_for_save(self) -> None:
        step = self._connector_metadata
        if step.store_gpu_blocks:
            self._tier_pages[step.store_cpu_blocks] = self._engine_pages[step.store_gpu_blocks]
            self._store_hwm = step.store_event


class HostWorker(OffloadingWorker):
    """The worker of OffloadingConnector, for a model whose chunks are single pages.

    Attributes:
        pages: An array of bytes for each chunk of the CPU tier. A tier with memory of its own replaces it with that.
    """

    def __init__(self) -> None:
        self.pages: Any = {}
        self._finished: list[TransferResult] = []

    def submit_store(self, job_id: int, device_ptrs: Any, dst_spec: Any) -> bool:
        for chunk, address, size in zip(dst_spec.chunk_ids, device_ptrs.ptrs, device_ptrs.sizes, strict=True):
            self.pages[chunk] = np.frombuffer(ctypes.string_at(int(address), int(size)), np.int8)
        self._finished.append(TransferResult(job_id, success=True))
        return True

    def submit_load(self, job_id: int, src_spec: Any, device_ptrs: Any, expedited: bool = False) -> bool:
        for chunk, address in zip(src_spec.chunk_ids, device_ptrs.ptrs, strict=True):
            ctypes.memmove(int(address), self.pages[chunk].ctypes.data, self.pages[chunk].nbytes)
        self._finished.append(TransferResult(job_id, success=True))
        return True

    def get_finished(self) -> list[TransferResult]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        pass

    make_compute_wait = wait


class HostSpec(CPUOffloadingSpec):
    """OffloadingConnector's CPU tier, without the check for a GPU."""

    def get_worker(self, kv_caches: Any) -> OffloadingWorker:
        self._worker = self._worker or HostWorker()
        return self._worker
