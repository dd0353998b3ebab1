"""The worker of vLLM's SimpleCPUOffloadConnector, for GPUs that sleep."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1 import simple_cpu_offload_connector

from load import clock
from load.gpus import Bus


@dataclass
class _CopyEvent:
    """Stands in for the CUDA event after a copy."""

    end: float

    def query(self) -> bool:
        return clock.now() >= self.end

    def synchronize(self) -> None:
        clock.sleep_until(self.end)


class Worker(simple_cpu_offload_connector.SimpleCPUOffloadWorker):
    """SimpleCPU's worker, with copies that only take time."""

    is_timed = False

    def register_kv_caches(self, kv_caches: Any) -> None:
        self._to_gpu, self._from_gpu = Bus(), Bus()

    def _copy(self, bus: Bus, pages: int) -> _CopyEvent:
        return _CopyEvent(bus.enqueue(pages) if self.is_timed else clock.now())

    def start_load_kv(self) -> None:
        step = self._connector_metadata
        if step.load_cpu_blocks:
            self._load_events.append((step.load_event, self._copy(self._to_gpu, len(step.load_cpu_blocks))))

    def wait_for_save(self) -> None:
        step = self._connector_metadata
        if step.store_gpu_blocks:
            self._store_events.append((step.store_event, self._copy(self._from_gpu, len(step.store_gpu_blocks))))


def install() -> type[Worker]:
    """Make the connector use Worker, and return that."""
    simple_cpu_offload_connector.SimpleCPUOffloadWorker = Worker
    return Worker
