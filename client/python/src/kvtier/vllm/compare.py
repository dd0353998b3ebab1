"""Compares the blocks that vLLM has computed for spot checks with their stored pages.

The model's thread only queues a copy of the block behind the step that computes it, so vLLM may reuse
the block at once. A background thread then loads the stored page as a hit would, through the same
loader and copiers, but into a scratch block that is filled with huge numbers. A faulty load therefore shows
directly, and not only through its effect on the computed block.
"""

from __future__ import annotations

import dataclasses
import math
import queue
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch
from vllm.platforms import current_platform

from kvtier._integration.blocks import Blocks, record_event, start_device_pool
from kvtier._integration.jobs import LoadJob, Shard
from kvtier._integration.loader import Load, Loader
from kvtier._integration.logs import log_failure
from kvtier.errors import IncompatibleError
from kvtier.vllm.layout import Group, WorkerShard

if TYPE_CHECKING:
    from vllm.config import VllmConfig

_FLOATS = (torch.float32, torch.float16, torch.bfloat16)
_MIN_SQUARED_NORM = 1e-100  # below that of any FP32 number but 0; keeps the error of a page of zeros finite
_FILL_BYTE = 0x7B  # huge in each of those and in FP8, but finite, so that NaN can only come from the page


@dataclass(frozen=True)
class _Layer:
    """A layer's share of a page, as rows of numbers that begin with keys and end with values."""

    size: int  # in bytes
    dtype: torch.dtype
    row: int
    keys: int  # per row; 0 if keys and values cannot be told apart

    def error(self, computed: torch.Tensor, stored: torch.Tensor) -> float:
        """Return the larger relative error of keys and values. Large keys would hide wrong values."""
        a, b = (data.view(self.dtype).double().numpy().reshape(-1, self.row) for data in (computed, stored))
        return worst_error(
            _relative_error(a[:, part], b[:, part]) for part in (slice(self.keys), slice(self.keys, None))
        )


def worst_error(errors: Iterable[float]) -> float:
    """Return the largest of some errors, or NaN if one of them is NaN.

    Infinity ranks as 1. A wrong load can make the deeper layers overflow, which must not hide that the first
    ones are unrelated to their stored values.
    """
    return max(errors, key=lambda error: (math.isnan(error), 1.0 if math.isinf(error) else error))


def _relative_error(a: npt.NDArray[np.float64], b: npt.NDArray[np.float64]) -> float:
    """Return the distance of a computed array from a stored one, relative to the smaller norm.

    The result is NaN if the stored array is not finite, and otherwise infinite only if the computed one is not.
    """
    if not np.isfinite(b).all():
        return math.nan
    if not np.isfinite(a).all():
        return math.inf
    distance, norm = np.square(a - b).sum(), min(np.square(a).sum(), np.square(b).sum())
    return math.sqrt(distance / max(norm, _MIN_SQUARED_NORM))


def _describe_layers(
    group: Group, shard: WorkerShard, caches: Mapping[str, torch.Tensor], cache_dtype: str
) -> list[_Layer]:
    """Describe a shard's pages. Raises IncompatibleError if they cannot be compared."""
    if group.recurrent:
        raise IncompatibleError("recurrent states are not kept for the block before a hit's last")

    layers = []
    for name, size in group.layer_bytes.items():
        spec = group.specs[name]
        dtype = spec.dtype
        if spec.kv_quant_mode.name == "FP8_PER_TENSOR" and cache_dtype in ("fp8", "fp8_e4m3", "fp8_e5m2"):
            dtype = torch.float8_e5m2 if cache_dtype == "fp8_e5m2" else current_platform.fp8_dtype()
        elif spec.kv_quant_mode.name != "NONE" or dtype not in _FLOATS:
            raise IncompatibleError(f"layer {name} does not store plain floating-point numbers")
        is_dense = size == spec.block_size * spec.num_kv_heads * (spec.head_size + spec.head_size_v) * dtype.itemsize
        if spec.tokens_per_state != 1 or not is_dense:
            raise IncompatibleError(f"layer {name} compresses or pads its entries")

        # The CPU backend stores a head's keys and then its values. GPU backends do so for each token.
        if "" in shard.backends:
            layers.append(_Layer(size, dtype, size // dtype.itemsize, 0))
        else:
            tokens = caches[name].shape[2] if "CPU_ATTN" in shard.backends else 1
            layers.append(_Layer(size, dtype, tokens * (spec.head_size + spec.head_size_v), tokens * spec.head_size))
    return layers


class Comparer:
    """Runs one worker's part of spot checks. The scheduler bounds their number.

    Attributes:
        obstacle: Why this worker's pages cannot be compared, or "".
    """

    def __init__(
        self,
        vllm_config: VllmConfig,
        groups: Mapping[WorkerShard, Group],
        shards: Mapping[WorkerShard, Blocks],
        caches: Mapping[str, torch.Tensor],
        loader: Loader,
        report: Callable[[str, float | None], None],
    ) -> None:
        """report is called exactly once per job, with its request and the worst layer's relative error.

        The error is None if nothing was compared, for example because the page has been evicted.
        """
        self._shards = shards
        self._loader = loader
        self._report = report
        self._device = next((cache.device for cache in caches.values()), torch.device("cpu"))
        self._thread = start_device_pool(1, "kvtier-spot-check", self._device)
        self.obstacle = ""
        cache_dtype = vllm_config.cache_config.cache_dtype
        try:
            self._layers = {shard: _describe_layers(groups[shard], shard, caches, cache_dtype) for shard in shards}
        except (IncompatibleError, AttributeError) as e:  # a spec of an unknown kind may lack a field
            self.obstacle = str(e)

    def submit(self, job: LoadJob) -> None:
        """Queue a job without blocking. Call it once the step that computes job.blocks is queued on the device."""
        try:
            computed = {
                (shard, row): torch.cat([view[block].flatten() for view in blocks.views])
                for shard, blocks in self._shards.items()
                for row, block in enumerate(job.blocks[shard.group])
                if block
            }
            self._thread.submit(self._run, job, computed, record_event(self._device))
        except Exception as e:  # the device may be out of memory
            log_failure("starting a spot check", e)
            self._report(job.request, None)

    def _run(self, job: LoadJob, computed: Mapping[tuple[WorkerShard, int], torch.Tensor], copied: Any) -> None:
        error = None
        try:
            copied.synchronize()
            if (stored := self._load(job)) is not None:
                errors = (self._error(shard, page, stored[shard][row + 1]) for (shard, row), page in computed.items())
                error = worst_error(errors) if computed else None
        except Exception as e:
            log_failure("comparing pages", e)
        self._report(job.request, error)

    def _load(self, job: LoadJob) -> dict[Shard, torch.Tensor] | None:
        """Return each shard's stored pages from row 1 on, or None if one is missing."""
        count = len(job.hashes) + 1  # block 0 is never loaded
        pages: dict[Shard, torch.Tensor] = {}
        targets: dict[Shard, Blocks] = {}
        for shard, layers in self._layers.items():
            pages[shard] = torch.full((count, shard.page_bytes), _FILL_BYTE, dtype=torch.uint8, device=self._device)
            sizes = {str(i): layer.size for i, layer in enumerate(layers)}
            caches = dict(zip(sizes, pages[shard].split(list(sizes.values()), dim=1), strict=True))
            targets[shard] = Blocks(sizes, caches, count)

        rows = {group: [row if block else 0 for row, block in enumerate(ids, 1)] for group, ids in job.blocks.items()}
        finished: queue.SimpleQueue[Load] = queue.SimpleQueue()
        self._loader.submit(dataclasses.replace(job, blocks=rows), record_event(self._device), targets, finished.put)
        return pages if finished.get().complete else None

    def _error(self, shard: WorkerShard, computed: torch.Tensor, stored: torch.Tensor) -> float:
        """Return the relative error of a page's worst layer."""
        layers = self._layers[shard]
        sizes = [layer.size for layer in layers]
        return worst_error(map(_Layer.error, layers, computed.cpu().split(sizes), stored.cpu().split(sizes)))

    def wait_for_jobs(self) -> None:
        """Wait for the jobs submitted so far."""
        self._thread.submit(lambda: None).result()

    def close(self) -> None:
        self._thread.shutdown(cancel_futures=True)
