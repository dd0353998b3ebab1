"""The connector's series in vLLM's /metrics and in its periodic log line."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics, KVConnectorStats

from kvtier._integration.cpu_copies import METRIC_HELP, Cause
from kvtier._integration.nans import NAN_BLOCKS_HELP
from kvtier._integration.trust import IGNORED_FIELDS_HELP
from kvtier.vllm import release


def cpu_copy_gauge(cause: Cause) -> str:
    """Return the name of a cause's value. They are exported as one gauge with labels."""
    return f"cpu_copying_workers_{cause.label}"


_CAUSES = {cpu_copy_gauge(cause): cause for cause in Cause}
COUNTERS = {
    "hit_tokens": "Prompt tokens loaded from kvtier, except for handovers.",
    "transferred_tokens": "Prompt tokens loaded after a handover from a prefill engine.",
    "loads": "Prefixes loaded from kvtier.",
    "admitted_loads": "Hits on disks, peers or the object store that the engine decided to load.",
    "declined_loads": "Such hits that it computed, wholly or in part, because loading would have taken longer.",
    "declined_tokens": "Stored tokens that were computed for that reason.",
    "shared_loads": "Requests that waited for another request's load, to share its blocks.",
    "stalls": "Loads that were undone or withdrawn, because queued requests blocked each other in vLLM's KV cache.",
    "wait_seconds": "Time that requests waited for kvtier to fetch and load their prefixes.",
    "copied_bytes": "Bytes copied into vLLM's KV cache by loads.",
    "device_copied_bytes": "The part of copied_bytes that came from the node's HBM tier.",
    "resharded_bytes": "The part of copied_bytes that was stored at another tensor-parallel size.",
    "in_place_bytes": "Bytes that loads made readable without copying.",
    "saved_bytes": "Bytes written to kvtier.",
    "buffered_bytes": "Bytes that the CPU copied for a GPU, because their memory was not registered.",
    "skipped_blocks": "Blocks that were not saved at the first attempt.",
    "retried_blocks": "Skipped blocks that a later attempt saved.",
    "nan_blocks": NAN_BLOCKS_HELP,
    "nan_check_seconds": "Time that the workers' save threads spent on the check for NaN.",
    "failed_fetches": "Lookups that became misses because the node was unavailable or slow.",
    "failed_loads": "Loads that a worker could not complete.",
    "failed_handovers": "Prefill handovers that did not arrive completely.",
    "ignored_fields": IGNORED_FIELDS_HELP,
    "spot_checks": "Stored pages that were compared with a block that vLLM computed.",
    "spot_check_mismatches": (
        "Spot checks of text that found a relative error above 0.1, or NaN in only the computed page."
    ),
    "spot_check_nan_pages": "Spot checks that found NaN or infinity in the stored page.",
    "spot_check_media_mismatches": "The same for requests with media or embeddings, whose clients can cause them.",
    "spot_check_tokens": "Stored tokens that vLLM computed for spot checks instead of loading them.",
    "skipped_spot_checks": "Spot checks that ended without a comparison, for example after an abort or an eviction.",
}
GAUGES = {
    "attached": "1 if the scheduler is connected to a responsive kvtier node, and all workers share its cache.",
    "untested_version": "1 if this vLLM release is untested. The cache is then off unless attached is 1.",
    "private": "1 if the engine shares no pages, because its weights have changed or are unknown.",
    "weights_digested": "1 if the weights have a digest. Otherwise a prefix cache reset makes the engine private.",
    "borrowed_blocks": "Blocks that are read in place from kvtier's memory.",
    "prefill_tokens_per_second": "The engine's prefill throughput for short prompts, against which loads are weighed.",
    "pending_saves": "Saves that the workers have not finished.",
    "spot_checking": "1 if hits are spot-checked; 0 if spot checks are off or the KV cache layout cannot be compared.",
    "spot_check_max_error": "The largest relative error that a spot check of text has found.",
    "spot_check_failed": "1 after mismatches on three pages; kvtier status says what to do.",
    "spot_check_stopped": "1 if the engine no longer loads or saves for that reason; see spot_check_failed.",
} | dict.fromkeys(_CAUSES, METRIC_HELP)


class Stats(KVConnectorStats):  # type: ignore[misc]
    """Counter increments and new gauge values, on their way to vLLM's API server."""

    def reset(self) -> None:
        self.data.clear()

    def aggregate(self, other: Stats) -> Stats:
        sums = {name: value + self.data.get(name, 0) for name, value in other.data.items() if name in COUNTERS}
        return Stats(self.data | other.data | sums)

    def reduce(self) -> dict[str, float]:
        return {f"kvtier_{name}": round(value, 3) for name, value in self.data.items()}

    def is_empty(self) -> bool:
        return not self.data


class Metrics:
    """The current values. Used only on the scheduler thread."""

    def __init__(self) -> None:
        self.values: dict[str, float] = defaultdict(int)
        self._reported: dict[str, float] = {}

    def add(self, counter: str, amount: float = 1) -> None:
        self.values[counter] += amount

    def take_changes(self) -> Stats | None:
        """Return what has changed since the last call, if anything."""
        previous = self._reported
        if self.values == previous:
            return None
        self._reported = dict(self.values)
        return Stats({name: v if name in GAUGES else v - previous.get(name, 0) for name, v in self.values.items()})


class Exporter(KVConnectorPromMetrics):  # type: ignore[misc]
    """Registers the series in vLLM's API server and applies Stats to them."""

    def __init__(self, *args: Any, only: Collection[str] = (*COUNTERS, *GAUGES), **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._series = {}
        if causes := {name: cause for name, cause in _CAUSES.items() if name in only}:
            self._add_causes(causes)
        for name in (name for name in only if name not in causes):
            help_text = (COUNTERS | GAUGES)[name]
            options = {"name": f"vllm:kvtier_{name}", "documentation": help_text, "labelnames": self._labelnames}
            if name in GAUGES:
                metric = self._gauge_cls(**options, multiprocess_mode="mostrecent")
            else:
                metric = self._counter_cls(**options)
            for engine, labels in self.per_engine_labelvalues.items():
                self._series[name, engine] = metric.labels(*labels)

        # An engine without the cache reports nothing.
        initial = {"attached": 0, "untested_version": int(not release.is_tested())}
        for engine in self.per_engine_labelvalues:
            self.observe({name: value for name, value in initial.items() if name in only}, engine)

    def _add_causes(self, causes: dict[str, Cause]) -> None:
        metric = self._gauge_cls(
            name="vllm:kvtier_cpu_copying_workers",
            documentation=METRIC_HELP,
            labelnames=[*self._labelnames, "cause", "setting"],
            multiprocess_mode="mostrecent",
        )
        for name, cause in causes.items():
            for engine, labels in self.per_engine_labelvalues.items():
                self._series[name, engine] = metric.labels(*labels, cause.label, cause.setting)

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        for name, value in transfer_stats_data.items():
            series = self._series[name, engine_idx]
            if name in GAUGES:
                series.set(value)
            else:
                series.inc(value)
