"""Lets vLLM's OffloadingConnector run on a CPU, as a baseline for vllm_chat.py.

Only the device copy is replaced, by a synchronous one. The scheduler and the tiers are vLLM's own.
It supports one KV cache group and one block per chunk.
"""

from __future__ import annotations

import time
from typing import Any

from vllm.v1.kv_offload.base import TransferResult
from vllm.v1.kv_offload.cpu import gpu_worker
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class _HostTransfers:
    """Replaces vLLM's SingleDirectionOffloadingHandler, which needs CUDA streams."""

    def __init__(self, gpu_tensors: list[Any], cpu_tensors: list[Any], gpu_to_cpu: bool, **layout: Any) -> None:
        if layout["blocks_per_chunk"] != 1 or len(layout["layer_refs_per_group"]) != 1:
            raise ValueError("offloading on a CPU supports one KV cache group and one block per chunk")
        sources, targets = (gpu_tensors, cpu_tensors) if gpu_to_cpu else (cpu_tensors, gpu_tensors)
        self._tensors = list(zip(sources, targets, strict=True))
        self._finished: list[TransferResult] = []

    def transfer_async(self, job_id: int, source: Any, target: Any) -> bool:
        started, size = time.perf_counter(), 0
        for source_tensor, target_tensor in self._tensors:
            for source_id, target_id in zip(source.block_ids.tolist(), target.block_ids.tolist(), strict=True):
                target_tensor[target_id].copy_(source_tensor[source_id])
                size += source_tensor.shape[1]
        self._finished.append(TransferResult(job_id, True, size, time.perf_counter() - started))
        return True

    def get_finished(self) -> list[TransferResult]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        pass

    make_compute_wait = wait

    def shutdown(self) -> None:
        self._tensors.clear()


class HostTiering(TieringOffloadingSpec):
    """vLLM's CPU tier and secondary tiers, without the check for a GPU."""

    def get_worker(self, kv_caches: Any) -> Any:
        gpu_worker.SingleDirectionOffloadingHandler = _HostTransfers
        self._worker = self._worker or self.create_worker(kv_caches)
        return self._worker
