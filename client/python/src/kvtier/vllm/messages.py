"""The messages that the connector's scheduler side and its workers exchange in each step.

A mapping is the set of pages of one load that attention reads in place, through virtual block IDs,
instead of from a copy in vLLM's KV cache. See `inplace.virtual_blocks`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from vllm.distributed.kv_transfer.kv_connector.v1 import base

from kvtier._integration.jobs import LoadJob, SaveJob
from kvtier._integration.nans import Findings
from kvtier._integration.sharing import CacheIdentity
from kvtier.types import Layout, LoadKey
from kvtier.vllm.layout import WorkerShard


@dataclass
class WorkerInfo:
    """A worker's description of its KV cache."""

    shards: list[WorkerShard]
    max_virtual_blocks: int  # 0 if it cannot read in place
    problem: str = ""  # why it cannot use the cache, on an untested release
    connectors: tuple[str, ...] = ()  # the names of all of the engine's connectors
    spot_check_obstacle: str = ""  # why it cannot compare pages


@dataclass
class StepPlan(base.KVConnectorMetadata):  # type: ignore[misc]
    """The scheduler's instructions for one step."""

    describe: bool = False  # each worker must report its WorkerInfo
    layout: Layout | None = None  # sent once, before or with the first job
    loads: list[LoadJob] = field(default_factory=list)
    cancelled_loads: list[LoadKey] = field(default_factory=list)  # of aborted requests; they are still reported
    saves: list[SaveJob] = field(default_factory=list)
    spot_checks: list[LoadJob] = field(default_factory=list)  # pages to compare with blocks that this step completes
    freed_mappings: list[int] = field(default_factory=list)  # no request reads these any more


@dataclass
class StepReport(base.KVConnectorWorkerMetadata):  # type: ignore[misc]
    """What has happened in the workers since their last report."""

    workers: list[WorkerInfo] = field(default_factory=list)
    saves: list[tuple[int, int]] = field(default_factory=list)  # job ID, and mask of the hashes not stored
    findings: list[tuple[int, Findings]] = field(default_factory=list)  # by job ID; never later than its save
    short_loads: list[tuple[str, int]] = field(default_factory=list)  # request, and blocks before the missing one
    mapped: list[tuple[str, bool]] = field(default_factory=list)  # request, and whether its pages were mapped
    revoked_mappings: list[int] = field(default_factory=list)  # their leases were revoked or disconnected
    spot_checks: list[tuple[str, float | None]] = field(default_factory=list)  # request, and relative error if compared
    counts: list[tuple[str, float]] = field(default_factory=list)  # increments of metrics
    caches: list[tuple[int, CacheIdentity]] = field(default_factory=list)  # rank, and its cache if that has changed

    def __bool__(self) -> bool:
        return any(vars(self).values())

    def aggregate(self, other: StepReport) -> StepReport:
        return StepReport(*(getattr(self, f.name) + getattr(other, f.name) for f in fields(self)))
