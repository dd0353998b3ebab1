"""The linker's series. With --enable-metrics, SGLang's /metrics sums them over its ranks' processes."""

from __future__ import annotations

import functools
from typing import Any

from kvtier._integration.cpu_copies import METRIC_HELP, Cause
from kvtier._integration.nans import NAN_BLOCKS_HELP
from kvtier._integration.trust import IGNORED_FIELDS_HELP


@functools.cache
def _series() -> tuple[Any, ...]:
    import prometheus_client  # only after SGLang has chosen the directory that its processes share

    return (
        prometheus_client.Counter(
            "sglang:kvtier_buffered_bytes",
            "Bytes that the CPU copied for a GPU, because their memory was not registered.",
        ),
        prometheus_client.Gauge(
            "sglang:kvtier_cpu_copying_workers", METRIC_HELP, ["cause", "setting"], multiprocess_mode="livesum"
        ),
        prometheus_client.Counter("sglang:kvtier_nan_blocks", NAN_BLOCKS_HELP),
        prometheus_client.Counter(
            "sglang:kvtier_unsaved_blocks",
            "Blocks that SGLang evicted although an exclusive linker had not saved them again, summed over the ranks.",
        ),
        prometheus_client.Counter("sglang:kvtier_ignored_fields", IGNORED_FIELDS_HELP),
        prometheus_client.Counter(
            "sglang:kvtier_eviction_wait_seconds",
            "Time that rank 0's scheduler waited for an exclusive linker to save what SGLang evicted.",
        ),
        prometheus_client.Counter(
            "sglang:kvtier_declined_tokens",
            "Stored tokens that were computed, because loading would have taken longer.",
        ),
    )


def register() -> None:
    """Create the series. Call it before any thread counts."""
    _series()


def count_buffered(size: int) -> None:
    _series()[0].inc(size)


def count_cause(cause: Cause, change: int) -> None:
    _series()[1].labels(cause.label, cause.setting).inc(change)


def count_nan_blocks(count: int) -> None:
    _series()[2].inc(count)


def count_unsaved_blocks(count: int) -> None:
    _series()[3].inc(count)


def count_ignored_field() -> None:
    _series()[4].inc()


def count_eviction_wait(seconds: float) -> None:
    _series()[5].inc(seconds)


def count_declined_tokens(count: int) -> None:
    _series()[6].inc(count)
