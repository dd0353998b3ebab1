"""vLLM on its CUDA platform, with real model classes and without a GPU. Import it before torch and vLLM.

These are vLLM's own: the default configuration, the model's layers (on meta tensors), the choice of backends,
layout and kernel blocks, the asynchronous scheduler and the GPU runner's calls into the connector. The forward
pass is simulated in host memory. It writes every byte of a token's entries through the views that the kernels
get, checks all that attention would read after a hit, and rejects every draft token.
"""

from __future__ import annotations

import os
import sys

# The last four select collectives that would call the driver when a layer is created.
os.environ.update(VLLM_LOGGING_LEVEL="WARNING", HF_HUB_OFFLINE="1", VLLM_NO_USAGE_STATS="1")
os.environ.update(VLLM_HAS_FLASHINFER_CUBIN="1", VLLM_KIMI_K3_GEMM_AR="0", VLLM_USE_DIRECT_DCP_A2A="0")
os.environ.update(VLLM_USE_DIRECT_DCP_Q_GATHER="0", VLLM_USE_DIRECT_DCP_KV_GATHER="0")

# ruff: noqa: E402
import recording_cuda  # isort: split

import torch

GPUS = {"H100": ((9, 0), 80 << 30), "B200": ((10, 0), 180 << 30)}  # compute capability and memory
_gpu = "H100"
torch.cuda.get_device_capability = lambda *_, **__: GPUS[_gpu][0]
sys.setdlopenflags(os.RTLD_LAZY)  # the recording runtime lacks functions that only kernels need
sys.modules["humming"] = None  # matrix kernels, whose import calls the driver

import vllm.platforms

vllm.platforms.builtin_platform_plugins["cuda"] = lambda: "vllm.platforms.cuda.CudaPlatform"
vllm.platforms._current_platform = None

import copy
import functools
import gc
import itertools
import mmap
import zlib
from collections.abc import Sequence
from typing import Any
from unittest import mock

import engine_vllm_sim as sim
import numpy as np
import tokenspeed_mla
from vllm.config import set_current_vllm_config
from vllm.distributed import parallel_state
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.worker import utils, workspace
from vllm.v1.worker.gpu import attn_utils
from vllm.v1.worker.worker_base import WorkerBase

type(current_platform).get_device_total_memory = classmethod(lambda *_, **__: GPUS[_gpu][1])
registry._run_in_subprocess = lambda function: function()  # a child would not find the CUDA platform
tokenspeed_mla.warmup_compile_prefill = lambda *_, **__: None

# No collective may run. Other modules have imported this function by name.
parallel_state.in_the_same_node_as.__code__ = (lambda pg, source_rank=0: [False] * 8).__code__

_CACHE_BYTES = 2 << 30  # of each rank; only the blocks in use take memory
_FINITE = 0x3F3F3F3F  # a mask that leaves no NaN or infinity in any floating-point type
_REJECTED = 0xBAD  # stands for the digest of a draft token


def select_gpu(name: str) -> None:
    """Choose one of GPUS, and make vLLM forget what it has concluded from the last one."""
    global _gpu
    if name == _gpu:
        return
    _gpu = name
    modules = ("vllm.platforms", "vllm.v1.attention", "vllm.utils.flashinfer", "vllm.utils.deep_gemm")
    for value in gc.get_objects():
        if type(value) is functools._lru_cache_wrapper and str(value.__module__).startswith(modules):
            value.cache_clear()


def _create_layers(config: Any) -> None:
    """Create rank 0's model and draft, whose layers register themselves in the configuration."""
    sizes = dict.fromkeys(("_WORLD", "_TP", "_EP", "_ETP"), config.parallel_config.tensor_parallel_size)
    sizes |= {"_DCP": config.parallel_config.decode_context_parallel_size, "_PP": 1, "_DP": 1, "_PCP": 1}
    for name, size in sizes.items():
        group = mock.MagicMock(world_size=size, rank=0, rank_in_group=0, device_communicator=None)
        group.is_first_rank = group.is_last_rank = True
        group.device_group.size.return_value, group.device_group.rank.return_value = size, 0
        setattr(parallel_state, name, group)
    workspace.reset_workspace_manager()
    workspace.init_workspace_manager(recording_cuda.GPU)

    layers = config.compilation_config.static_forward_context
    with set_current_vllm_config(config), set_default_torch_dtype(config.model_config.dtype), torch.device("meta"):
        initialize_model(config)
        target_layers = set(layers)
        if config.speculative_config is not None:
            initialize_model(config, model_config=config.speculative_config.draft_model_config)
    for name, layer in layers.items():
        layer.is_draft_layer = name not in target_layers  # as vLLM's speculator marks them
        if hasattr(layer, "_k_scale"):
            layer._k_scale = layer._v_scale = torch.ones(())
    current_platform.update_block_size_for_backend(config)


class _KernelView:
    """One layer's cache as its kernels address it."""

    def __init__(self, name: str, spec: Any, view: torch.Tensor, block_stride: int, shard: int) -> None:
        """block_stride is in bytes. Ranks with the same shard have the same heads."""
        self.name = name
        self._spec = spec
        self._words = view.view(torch.int32).numpy()  # kernel block, head, entry, word
        self._kernel_blocks = block_stride // self._words.strides[0]
        self._salt = zlib.crc32(f"{name} {shard}".encode()) & _FINITE

    def _index(self, blocks: Any, entries: Any) -> Any:
        kernel_block, entry = np.divmod(entries, self._words.shape[2])
        return blocks * self._kernel_blocks + kernel_block, slice(None), entry

    def _values(self, digests: Any) -> np.ndarray:
        _, heads, _, words = self._words.shape
        tags = (np.asarray(digests) & _FINITE ^ self._salt).astype(np.int32)
        return tags[..., None, None] ^ _pattern(heads, words)

    def write(self, blocks: Any, entries: Any, digests: Any) -> None:
        self._words[self._index(blocks, entries)] = self._values(digests)

    def check(self, blocks: Any, entries: Any, digests: Any) -> None:
        if not np.array_equal(self._words[self._index(blocks, entries)], self._values(digests)):
            raise sim.WrongPageError(self.name)

    def check_zero(self, blocks: Any, entries: Any) -> None:
        if self._words[self._index(blocks, entries)].any():
            raise sim.WrongPageError(f"{self.name} has tokens after the end of a hit")

    def copy(self, source: int, target: int) -> None:
        entries = np.arange(self._spec.num_states)
        self._words[self._index(target, entries)] = self._words[self._index(source, entries)]


@functools.cache
def _pattern(heads: int, words: int) -> np.ndarray:
    """Return what sets the words of one entry apart."""
    return np.random.default_rng(0).integers(1 << 30, size=(heads, words), dtype=np.int32) & _FINITE


class CudaWorker(sim.SimulatedWorker):
    """One rank. All ranks share rank 0's layers."""

    get_supported_kv_cache_layouts = WorkerBase.get_supported_kv_cache_layouts

    def __init__(self, config: Any, rank: int) -> None:
        self.config = self.vllm_config = config
        self.rank = rank
        self.sequences, self.caches = {}, {}

    def determine_available_memory(self) -> int:
        return _CACHE_BYTES

    def extensible_kv_cache_unsupported_reason(self) -> str:
        return "it needs a driver"

    def get_kv_cache_layer_configs(self) -> Any:
        return attn_utils.get_kv_cache_layer_configs(self.config)

    def initialize_from_config(self, configs: list[Any]) -> None:
        cache, cpu = configs[self.rank], torch.device("cpu")
        self.groups = sim.compat.cache_groups(cache)
        self.connector = sim.KVConnectorFactory.create_connector(self.config, sim.KVConnectorRole.WORKER, cache)
        cache = copy.deepcopy(cache)
        with mock.patch.object(attn_utils, "get_num_ubatches", return_value=0):
            attention, _, kernel_blocks = attn_utils.init_attn_backend(cache, self.config, cpu)

        layout = sim.KVCacheLayout[cache.kv_cache_layout]
        tensors = utils.allocate_kv_cache(cache, cpu, layout, kernel_blocks, self._allocate)
        views = utils.map_kv_caches_to_kernel_blocks(tensors, itertools.chain(*attention))
        self._views = {}
        for index in cache.prefix_cacheable_group_ids:
            for name, spec in self.groups[index].specs.items():
                stride = tensors[name].stride(0) * tensors[name].element_size() * len(tensors[name]) // cache.num_blocks
                self._views[name] = _KernelView(name, spec, views[name], stride, self._shard(spec))

        with (
            mock.patch.object(sim.kv_connector, "get_kv_transfer_group", return_value=self.connector),
            mock.patch("kvtier.vllm.worker.current_rank", return_value=self.rank),
        ):
            self.hooks = sim.kv_connector.ActiveKVConnector(self.config, cache, tensors, None)

    def _allocate(self, size: int) -> torch.Tensor:
        self._memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
        return torch.frombuffer(self._memory, dtype=torch.int8)

    def _shard(self, spec: Any) -> int:
        """Return which share of a layer this rank has, by the rules of vLLM's canonical_mapping.py."""
        if isinstance(spec, sim.specs.MambaSpec):
            return self.rank
        heads = 1 if isinstance(spec, sim.specs.MLAAttentionSpec) else self.config.model_config.get_total_num_kv_heads()
        return self.rank // max(self.config.parallel_config.tensor_parallel_size // heads, 1)

    def wipe(self) -> None:
        self._memory.madvise(mmap.MADV_DONTNEED)

    def execute(self, step: Any, prompts: Any) -> Any:
        self._step = step
        for (source, target), view in itertools.product(step.kv_cache_block_copies or (), self._views.values()):
            view.copy(source, target)
        return super().execute(step, prompts)

    def _compute(self, sequence: Any, tokens: int, drafts: Sequence[int]) -> list[int]:
        digests, known = sequence.digests, len(sequence.digests)
        start = min(sequence.computed, known - 1)  # the scheduler counts drafts that are still in flight
        sampled = [digests[-1] % 500] if start + tokens >= known else []
        digests += [sim._extend_digest(digests[-1], token) for token in sampled]

        # With EAGLE and MTP, a draft's entry depends on the next token too.
        rejected = [_REJECTED] * (len(drafts) + 1)
        own = np.array(digests[:known] + rejected)
        ahead = np.array(digests[1:] + rejected) if sim.compat.hash_lookahead(self.config) else own
        name = next(name for name, other in self.sequences.items() if other is sequence)
        is_new = any(request.req_id == name for request in self._step.scheduled_new_reqs)
        layers = self.config.compilation_config.static_forward_context

        for index, (group, table) in enumerate(zip(self.groups, sequence.tables, strict=True)):
            views = [self._views[layer] for layer in group.specs if layer in self._views]
            if group.kind == "mamba":
                checkpoint = (self._step.mamba_prefill_checkpoints or {}).get(index, {}).get(name)
                end = min(start + tokens, known)
                for view in views:
                    if start and is_new:
                        view.check(table[(start - 1) // group.block_tokens], 0, own[start - 1])
                    view.write(table[(end - 1) // group.block_tokens], 0, own[end - 1])
                    if checkpoint is not None:
                        view.write(checkpoint[1], 0, own[start + checkpoint[0] - 1])
                continue

            # A DFlash draft reads only after the prompt, and skips the blocks that vLLM has not allocated.
            reader = known if group.manager == "DFlashSlidingWindowManager" else start
            first_read = max(reader + 1 - getattr(group.policy, "sliding_window", known + 1), 0)
            page_end = start + -start % (group.block_tokens * self._context_ranks(group))
            locate = functools.cache(functools.partial(self._locate, group, np.array(table)))
            for view in views:
                chain, ratio = ahead if layers[view.name].is_draft_layer else own, view._spec.tokens_per_state
                if is_new:
                    blocks, entries, positions = locate(first_read, start, ratio)
                    view.check(blocks, entries, chain[positions])
                    view.check_zero(*locate(start, page_end, ratio)[:2])
                blocks, entries, positions = locate(start, start + tokens, ratio)
                view.write(blocks[blocks > 0], entries[blocks > 0], chain[positions[blocks > 0]])
        return sampled

    def _context_ranks(self, group: Any) -> int:
        return self.config.parallel_config.decode_context_parallel_size if group.is_context_sharded else 1

    def _locate(self, group: Any, table: np.ndarray, start: int, end: int, ratio: int) -> tuple[np.ndarray, ...]:
        """Return the block, entry and position of each token in a range that completes an entry on this rank."""
        ranks, interleave = self._context_ranks(group), self.config.parallel_config.cp_kv_cache_interleave_size
        positions = np.arange(start, end)
        positions = positions[(positions // interleave % ranks == self.rank % ranks) & ((positions + 1) % ratio == 0)]
        local = positions // (interleave * ranks) * interleave + positions % interleave
        return table[local // group.block_tokens], local % group.block_tokens // ratio, positions


class CudaEngine(sim.SimulatedEngine):
    """vLLM's engine core with the defaults of `vllm serve`, for the configuration in a directory."""

    def __init__(self, directory: str, socket: str, **options: Any) -> None:
        arguments = sim.EngineArgs(
            directory,
            skip_tokenizer_init=True,
            language_model_only=True,
            distributed_executor_backend="mp",
            prefix_caching_hash_algo="sha256_cbor",
            kv_transfer_config=sim.transfer_config(socket),
            **options,
        )
        config = arguments.create_engine_config(UsageContext.OPENAI_API_SERVER)
        _create_layers(config)
        with (
            set_current_vllm_config(config),
            mock.patch("vllm.v1.engine.core.freeze_gc_heap"),
            mock.patch("vllm.v1.engine.core.enable_envs_cache"),
        ):
            self._start(config, [CudaWorker(config, rank) for rank in range(config.parallel_config.world_size)])

    def clear_vllm_cache(self) -> None:
        super().clear_vllm_cache()
        for worker in self.workers:
            worker.wipe()

    def close(self) -> None:
        super().close()
        for worker in self.workers:
            worker.wipe()
