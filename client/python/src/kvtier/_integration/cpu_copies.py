"""Reports why a worker's CPU copies loaded pages for its GPU, and the setting that cures it."""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable

from kvtier.client import Client
from kvtier.v1 import pages_pb2 as pb

log = logging.getLogger("kvtier")

METRIC_HELP = "Workers whose CPU copies loaded pages for want of DMA, by cause and the setting that cures it."


class Cause(enum.Enum):
    """Why the node's RAM is not registered with the GPU driver."""

    SEALED = (
        pb.CPU_COPY_CAUSE_SEALED,
        "writable-memory",
        "set writable-memory for this tenant, if the node has tenants, and restart the node without seal-memory",
    )
    PAGE_TABLES = (
        pb.CPU_COPY_CAUSE_PAGE_TABLES,
        "page_table_bytes",
        "raise page_table_bytes, and leave as much more free with --gpu-memory-utilization or --mem-fraction-static",
    )
    DEVICE_MEMORY = (
        pb.CPU_COPY_CAUSE_DEVICE_MEMORY,
        "gpu-memory-utilization or mem-fraction-static",
        "lower --gpu-memory-utilization or --mem-fraction-static",
    )
    DRIVER = (pb.CPU_COPY_CAUSE_DRIVER, "none", "no setting cures this; DMA needs a working NVIDIA driver")
    DISABLED = (pb.CPU_COPY_CAUSE_DISABLED, "register_memory", "set register_memory to true")

    def __init__(self, wire: pb.CpuCopyCause, setting: str, cure: str) -> None:
        self.wire = wire
        self.setting = setting
        self.cure = cure
        self.label = self.name.lower()


class NotRegisteredError(Exception):
    """An extent cannot be registered. The text gives the reason and the cure."""

    def __init__(self, cause: Cause, reason: str) -> None:
        super().__init__(f"{reason}, so the CPU copies loaded pages, which is slower than DMA: {cause.cure}")
        self.cause = cause
        self.reason = reason


class CopyReporter:
    """Passes a worker's current cause to its log, its metrics and the node. One thread uses it at a time."""

    def __init__(self, client: Client, count: Callable[[Cause, int], None]) -> None:
        """count is called with 1 when a cause begins, and with -1 when it ends."""
        self._client = client
        self._count = count
        self._logged: set[Cause] = set()
        self.cause: Cause | None = None

    def report(self, problem: NotRegisteredError | None) -> None:
        """Replace the current problem. Each cause is logged once."""
        cause = problem.cause if problem else None
        if cause is self.cause:
            return

        if self.cause is not None:
            self._count(self.cause, -1)
        if cause is not None:
            self._count(cause, 1)
            if cause not in self._logged:
                self._logged.add(cause)
                log.warning("registering the node's memory failed: %s", problem)
        self._client.declare_cpu_copies(cause.wire if cause else pb.CPU_COPY_CAUSE_UNSPECIFIED)
        self.cause = cause
