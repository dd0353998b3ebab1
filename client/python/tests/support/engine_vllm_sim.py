"""vLLM's real engine core over simulated workers, for any supported release and without a GPU.

Cache planning, scheduling, hashing, the KV tensors and the model runner's calls into the connector
are vLLM's. Only the model is replaced: it writes bytes that depend on a token's whole prefix, its
layer, its KV head and the weights, and in every step it checks all the bytes that attention would read. Which
heads and tokens a rank holds comes from vLLM's canonical_mapping.py.
"""

from __future__ import annotations

import contextlib
import copy
import ctypes
import dataclasses
import functools
import inspect
import itertools
import os
import time
import zlib
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch
from engine_vllm_child import BLOCK, ENVIRONMENT, options, transfer_config
from vllm import SamplingParams
from vllm.config import set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.offloading import canonical_mapping
from vllm.engine.arg_utils import EngineArgs
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.abstract import Executor
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.outputs import DraftTokenIds, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.serial_utils import run_method
from vllm.v1.worker.gpu import kv_connector
from vllm.v1.worker.utils import allocate_kv_cache
from vllm.v1.worker.worker_base import WorkerWrapperBase

from kvtier.vllm import compat
from kvtier.vllm.inplace.backends import make_in_place_backend

WINDOW = 70
CHUNK = 4 * BLOCK
MAX_ADAPTERS = 2  # that a worker keeps


@dataclass(frozen=True)
class Layer:
    """A layer of the simulated model."""

    kind: str = "full"  # or mla, indexer, window, dflash, chunked or mamba
    head_size: int = 8
    is_draft: bool = False  # as with EAGLE and MTP, a token's entry depends on the next token too
    extra: tuple[tuple[str, Any], ...] = ()  # further fields of its spec
    window: int = WINDOW
    drafts: int = 0  # a recurrent layer keeps one more state for each draft token
    checkpoint: int = 0  # a recurrent layer can export a state at multiples of this, inside a prefill's step

    def config(self, kv_heads: int) -> Any:
        """Return what an attention layer of this kind reports to vLLM."""
        shape = {"block_size": BLOCK, "num_kv_heads": kv_heads, "head_size": self.head_size, "dtype": torch.float32}
        shape |= self.extra
        latent = shape | {"num_kv_heads": 1, "max_tp_shards": 1}
        shape.pop("cache_dtype_str", None)  # only latent attention has it
        indexer = latent | {"head_size": 132, "dtype": torch.uint8, "cache_role": specs.SparseCacheRole.INDEXER}
        state = {"block_size": BLOCK, "shapes": ((3, 50), (500,)), "dtypes": (torch.float32,) * 2}
        state["page_size_padded"] = 4096
        extra_states = {
            "num_speculative_blocks": self.drafts,
            "num_prefill_checkpoint_blocks": int(self.checkpoint > 0),
            "prefill_checkpoint_alignment": self.checkpoint or None,
        }
        if not hasattr(managers.FullAttentionManager, "layer_config"):
            return {
                "full": specs.FullAttentionSpec(**shape),
                "mla": specs.MLAAttentionSpec(**latent),
                "indexer": specs.MLAAttentionSpec(**indexer),
                "window": specs.SlidingWindowSpec(**shape, sliding_window=self.window),
                "chunked": specs.ChunkedLocalAttentionSpec(**shape, attention_chunk_size=CHUNK),
                "mamba": specs.MambaSpec(**state, **extra_states, mamba_cache_mode="align"),
            }[self.kind]

        spec = specs.AttentionSpec(**shape)
        if self.kind == "dflash":
            return managers.DFlashSlidingWindowManager.layer_config(spec, sliding_window=self.window)
        return {
            "full": managers.FullAttentionManager.layer_config(spec),
            "mla": managers.FullAttentionManager.layer_config(specs.MLAAttentionSpec(**latent)),
            "indexer": managers.FullAttentionManager.layer_config(specs.MLAAttentionSpec(**indexer)),
            "window": managers.SlidingWindowManager.layer_config(spec, sliding_window=self.window),
            "chunked": managers.ChunkedLocalAttentionManager.layer_config(spec, attention_chunk_size=CHUNK),
            "mamba": managers.MambaManager.layer_config(
                specs.MambaSpec(**state), enable_prefix_caching=True, **extra_states
            ),
        }[self.kind]

    def first_read(self, position: int) -> int:
        """Return the first token whose entry is needed to compute the given one."""
        first = {"window": position - self.window + 1, "chunked": position // CHUNK * CHUNK, "mamba": position - 1}
        return max(first.get(self.kind, 0), 0)


class WrongPageError(AssertionError):
    """The model read something other than what it would have computed."""


class _Kernel:
    def forward(self, layer: Any, query: Any, key: Any, value: Any, cache: torch.Tensor, entry: int) -> np.ndarray:
        """Read a block by pointer arithmetic, as attention kernels do."""
        address = cache.data_ptr() + entry * cache.stride(0) * cache.element_size()
        return _view_block(np.frombuffer(ctypes.string_at(address, cache[0].nbytes), np.uint32), cache)


def _view_block(words: np.ndarray, cache: torch.Tensor) -> np.ndarray:
    """View one block's 32-bit words as (head, token, word), with the strides of cache."""
    block = cache.view(torch.int32)[0]
    return np.lib.stride_tricks.as_strided(words, block.shape, [stride * words.itemsize for stride in block.stride()])


class _Builder(SimpleNamespace):
    """Stands in for an attention metadata builder. It pads the block table to 256 entries."""

    def build(self, table: list[int]) -> Any:
        return SimpleNamespace(block_table=torch.tensor([table + [0] * (256 - len(table))], dtype=torch.int32))


class _Backend:
    """Stands in for an attention backend."""

    get_name = staticmethod(lambda: "FLASH_ATTN")
    get_impl_cls = staticmethod(lambda: _Kernel)
    get_builder_cls = staticmethod(lambda: _Builder)


@dataclass
class _Sequence:
    """A worker's state for one request."""

    digests: list[int]  # digests[i] covers the tokens up to position i
    tables: list[list[int]]
    computed: int
    lora: Any = None  # its LoRARequest


def _read_weights(directory: str) -> torch.Tensor:
    """Return the weights of a checkpoint or an adapter, which are a checksum of its .bin files."""
    contents = b"".join(file.read_bytes() for file in sorted(Path(directory).glob("*.bin")))
    return torch.tensor([zlib.crc32(contents)])


class _Adapter:
    """Stands in for vLLM's LoRAModel."""

    def __init__(self, path: str) -> None:
        self.weight = _read_weights(path)
        self.loras = {"layer": SimpleNamespace(lora_a=[self.weight, None], lora_b=torch.ones(1), scaling=1)}


class _Weights:
    """The worker methods that load, change and unmap weights. Adapters are kept as in vLLM's LRU manager."""

    config: Any

    def init_device(self) -> None:
        self.model = torch.nn.Module()
        self.model.weight = torch.nn.Parameter(torch.zeros(1, dtype=torch.int64), requires_grad=False)
        self.model.register_buffer("scratch", torch.zeros(1), persistent=False)
        self.unreadable: set[str] = set()  # "weights" while they are unmapped, and "update" during one
        self.faults = 0  # reads while they were unreadable
        self.reads = 0
        self.adapters: OrderedDict[int, _Adapter] = OrderedDict()
        manager = SimpleNamespace(list_adapters=lambda: dict(self.adapters))
        self.model_runner = SimpleNamespace(lora_manager=SimpleNamespace(_adapter_manager=manager))

    def get_model(self) -> torch.nn.Module:
        self.reads += 1
        self.faults += bool(self.unreadable)  # a real fault cannot be caught, so this raises nothing
        return self.model

    def get_draft_model(self) -> None:
        return None

    def reload_weights(self, weights_path: str | None = None) -> None:
        self.model.weight.copy_(_read_weights(weights_path or self.config.model_config.model))

    def start_weight_update(self) -> None:
        self.unreadable.add("update")

    def update_weights(self, update_info: dict[str, int]) -> None:
        self.model.weight.fill_(update_info["weight"])

    def finish_weight_update(self) -> None:
        self.unreadable.remove("update")

    def sleep(self, level: int = 1) -> None:
        self.unreadable.add("weights")
        if level == 2:
            self.model.weight.fill_(0xDEAD)

    def wake_up(self, tags: list[str] | None = None) -> None:
        if tags is None or "weights" in tags:
            self.unreadable.remove("weights")

    def add_lora(self, lora: Any) -> bool:
        if lora.load_inplace or lora.lora_int_id not in self.adapters:
            self.adapters[lora.lora_int_id] = _Adapter(lora.lora_path)
        self.adapters.move_to_end(lora.lora_int_id)
        if len(self.adapters) > MAX_ADAPTERS:
            self.adapters.popitem(last=False)
        return True

    def remove_lora(self, lora_id: int) -> bool:
        return self.adapters.pop(lora_id, None) is not None


def _extend_digest(digest: int, token: int) -> int:
    return zlib.crc32(token.to_bytes(4, "little"), digest)


def predict_reply(prompt: Sequence[int], tokens: int) -> list[int]:
    """Return the first tokens that a SimulatedWorker generates after a prompt."""
    digest = functools.reduce(_extend_digest, prompt, 0)
    reply = []
    for _ in range(tokens):
        reply.append(digest % 500)
        digest = _extend_digest(digest, reply[-1])
    return reply


class SimulatedWorker(_Weights):
    """One rank, with the methods that the engine core calls on a worker."""

    def __init__(self, config: Any, rank: int, model: Sequence[Layer], order: str) -> None:
        self.order = order
        self.config = copy.copy(config)
        self.config.compilation_config = copy.copy(config.compilation_config)
        self.rank = rank
        stage, self.shard = divmod(rank, config.parallel_config.tensor_parallel_size)
        layer_ids = np.array_split(range(len(model)), config.parallel_config.pipeline_parallel_size)[stage]
        self.layers = {f"model.layers.{i}.attn": model[i] for i in layer_ids}
        self.sequences: dict[str, _Sequence] = {}
        self.mixes = False  # like a real model, compute on wrong KV entries instead of raising

    def get_kv_cache_spec(self) -> dict[str, Any]:
        kv_heads = self.config.model_config.get_num_kv_heads(self.config.parallel_config)
        return {name: layer.config(kv_heads) for name, layer in self.layers.items()}

    get_kv_cache_layer_configs = get_kv_cache_spec

    def get_supported_kv_cache_layouts(self) -> list[str]:
        return ["LB" + self.order, "BL" + self.order]

    def determine_available_memory(self) -> int:
        return 1 << 30

    def initialize_from_config(self, configs: list[Any]) -> None:
        cache = configs[self.rank]
        self.groups = compat.cache_groups(cache)
        backend = make_in_place_backend(_Backend)
        self.modules = {
            name: SimpleNamespace(impl=backend.get_impl_cls()(), kv_cache=None, get_attn_backend=lambda: backend)
            for name in self.layers
        }
        self.config.compilation_config.static_forward_context = self.modules
        self.builders = {
            name: backend.get_builder_cls()(vllm_config=self.config, layer_names=[name]) for name in self.layers
        }

        if self.config.kv_transfer_config is None:
            self.caches = allocate_kv_cache(cache, torch.device("cpu"), KVCacheLayout[cache.kv_cache_layout])
            self.hooks = kv_connector.NO_OP_KV_CONNECTOR
        else:
            self._connect(cache)
        self.placements = {name: self._place(name, spec) for group in self.groups for name, spec in group.specs.items()}

    def _connect(self, cache: Any) -> None:
        """Create the connector, and allocate the KV cache as it requires."""
        with set_current_vllm_config(self.config):
            self.connector = KVConnectorFactory.create_connector(self.config, KVConnectorRole.WORKER, cache)
            with self.connector.get_mem_pool_context() or contextlib.nullcontext():
                self.caches = allocate_kv_cache(cache, torch.device("cpu"), KVCacheLayout[cache.kv_cache_layout])
        with (
            mock.patch.object(kv_connector, "get_kv_transfer_group", return_value=self.connector),
            mock.patch("kvtier.vllm.worker.current_rank", return_value=self.rank),
        ):
            # Since 0.36, vLLM also takes the cache's configuration and a stream for its optional checksums.
            takes_cache = "kv_cache_config" in inspect.signature(kv_connector.ActiveKVConnector).parameters
            arguments = (cache, self.caches, None) if takes_cache else (self.caches,)
            self.hooks = kv_connector.ActiveKVConnector(self.config, *arguments)

    def _place(self, name: str, spec: Any) -> tuple[np.ndarray, np.ndarray, int]:
        """Return the model's heads and a block's tokens that this rank holds, and the tokens of a whole block."""
        cache, parallel = self.caches[name], self.config.parallel_config
        context = canonical_mapping._RankContext(
            tp_size=parallel.tensor_parallel_size,
            dcp_size=parallel.decode_context_parallel_size if spec.dcp_sharded else 1,
            pcp_size=1,
            interleave=parallel.cp_kv_cache_interleave_size,
            total_kv_heads=self.config.model_config.get_total_num_kv_heads(),
            rank=self.shard,
        )
        block_tokens = spec.block_size * context.dcp_size
        mapping = canonical_mapping._layer_mapping(spec, cache, len(cache), context)
        if mapping is None:  # its bytes are private to the rank
            assert context.dcp_size == 1
            return np.arange(cache.shape[1]) + 100 * self.shard, np.arange(cache.shape[2]), block_tokens

        # Find each word's index in the canonical page, which has all heads and all tokens.
        canonical = np.empty(mapping.local_page_size_bytes // 4, np.int64)
        for run in mapping.runs:
            for i in range(run.num_fragments):
                local, words = (run.local_offset + i * run.local_stride) // 4, run.fragment_size // 4
                canonical[local : local + words] = (run.canonical_offset + i * run.canonical_stride) // 4 + np.arange(
                    words
                )
        entries = _view_block(canonical, cache)[:, :, 0] // (cache[0, 0, 0].nbytes // 4)
        heads = mapping.canonical_page_size_bytes // cache[0, 0, 0].nbytes // block_tokens
        if self.order == "NHC":
            return entries[:, 0] % heads, entries[0] // heads, block_tokens
        return entries[:, 0] // block_tokens, entries[0] % block_tokens, block_tokens

    def receive(self, step: Any) -> Any:
        """Return a copy of the scheduler's output, as a worker in another process gets."""
        return copy.deepcopy(step)

    def execute(self, step: Any, prompts: Callable[[str], Sequence[int]]) -> Any:
        """Run one scheduler step and return its ModelRunnerOutput. prompts maps a request ID to its tokens."""
        # Update the block tables of new and continuing requests.
        for new_request in step.scheduled_new_reqs:
            digests = list(itertools.accumulate(prompts(new_request.req_id), _extend_digest, initial=0))[1:]
            self.sequences[new_request.req_id] = _Sequence(
                digests,
                [list(t) for t in new_request.block_ids],
                new_request.num_computed_tokens,
                new_request.lora_request,
            )
        cached = step.scheduled_cached_reqs
        for name, new_block_ids, computed in zip(
            cached.req_ids, cached.new_block_ids, cached.num_computed_tokens, strict=True
        ):
            sequence = self.sequences[name]
            sequence.computed = computed

            # A request that resumes after a preemption gets a new table. Others extend theirs.
            is_resumed = name in getattr(cached, "resumed_req_ids", ())
            for table, ids in zip(sequence.tables, new_block_ids or (), strict=False):
                table[0 if is_resumed else len(table) :] = ids

        # Like vLLM's runner, overwrite new blocks before the connector sees the step.
        for cache in self.caches.values() if step.new_block_ids_to_zero else ():
            cache[step.new_block_ids_to_zero] = 0
        for (source, target), cache in itertools.product(step.kv_cache_block_copies or (), self.caches.values()):
            cache[target] = cache[source]
        self.hooks.pre_forward(step)
        names = list(step.num_scheduled_tokens)
        self.model.scratch += 1
        for lora in filter(None, (self.sequences[name].lora for name in names)):
            self.add_lora(lora)
        sampled = [self._forward(step, name) for name in names]
        self._decoding = [name for name, tokens in zip(names, sampled, strict=True) if tokens]

        # The output's fields differ between vLLM releases.
        output = {
            "req_ids": names,
            "req_id_to_index": {name: i for i, name in enumerate(names)},
            "sampled_token_ids": sampled,
            "kv_connector_output": self.hooks.post_forward(step.finished_req_ids),
        }
        known_fields = {field.name for field in dataclasses.fields(ModelRunnerOutput)}
        result = ModelRunnerOutput(**{name: value for name, value in output.items() if name in known_fields})
        if add_polled_results := getattr(self.hooks, "transfer_results_taker", lambda: None)():
            add_polled_results(result)
        return result

    def propose(self) -> Any:
        """Return two draft tokens per request. The second is wrong, and so is every other first."""
        drafts = []
        for name in self._decoding:
            token = self.sequences[name].digests[-1] % 500
            drafts.append([token + token % 2, 500])
        return DraftTokenIds(self._decoding, drafts)

    def _forward(self, step: Any, name: str) -> list[int]:
        """Run one request's part of a step, and return its sampled tokens."""
        drafts = step.scheduled_spec_decode_tokens.get(name, ())
        return self._compute(self.sequences[name], step.num_scheduled_tokens[name], drafts)

    def _compute(self, sequence: _Sequence, tokens: int, drafts: Sequence[int]) -> list[int]:
        """Run all layers over the next tokens. Returns the sampled tokens, or none during a partial prefill."""
        end = sequence.computed + tokens
        digests = sequence.digests
        with_drafts = [*digests[:-1], *itertools.accumulate(drafts, _extend_digest, initial=digests[-1])]

        sampled = []
        for draft in (*drafts, None) if end >= len(digests) else ():
            sampled.append(digests[-1] % 500)
            digests.append(_extend_digest(digests[-1], sampled[-1]))
            if draft != sampled[-1]:
                break

        weights = int(self.model.weight) ^ (
            int(self.adapters[sequence.lora.lora_int_id].weight) if sequence.lora else 0
        )
        if weights:
            digests, with_drafts = ([digest ^ weights for digest in chain] for chain in (digests, with_drafts))
        for group, table in zip(self.groups, sequence.tables, strict=True):
            for name in group.specs:
                if self.layers[name].is_draft:
                    self._attend(name, table, digests[1:], sequence.computed, min(end, len(digests) - 1))
                else:
                    self._attend(name, table, with_drafts, sequence.computed, end)
        return sampled

    def _attend(self, name: str, table: list[int], digests: list[int], computed: int, end: int) -> None:
        """Verify the KV entries that one layer would read, then write those of the tokens up to end."""
        layer = self.layers[name]
        cache = self.caches[name]
        words = cache.view(torch.int32).numpy().view(np.uint32)  # block, head, token, word
        heads, tokens, block_tokens = self.placements[name]

        # Each expected word depends on the token's prefix, the layer, the head and its own position in the entry.
        offsets = (heads[:, None, None] * words.shape[3] + np.arange(words.shape[3])).astype(np.uint32)
        want = (np.array(digests, np.uint32) ^ np.uint32(zlib.crc32(name.encode())))[None, :, None] + offsets
        # The words are unrelated floats of magnitude 1 to 2, and are finite in narrower types too.
        want = (want * want * np.uint32(0x9E3779B1)) & 0x807BFBFB | 0x3F800000

        def split_by_block(start: int, stop: int) -> Any:
            """Yield the block index, the slots in that block and the expected values for a range of tokens."""
            for index in range(start // block_tokens, -(-stop // block_tokens) if start < stop else 0):
                # A Mamba block holds a single state.
                positions = np.array([start]) if layer.kind == "mamba" else index * block_tokens + tokens
                (slots,) = np.nonzero((start <= positions) & (positions < stop))
                yield index, slots, want[:, positions[slots]]

        entries = self.builders[name].build(table).block_table[0].tolist()
        first_read = layer.first_read(computed)
        if layer.kind == "dflash":  # it reads only after the last known token
            first_read = max(len(digests) - layer.window + 1, 0)
        for index, slots, values in split_by_block(first_read, computed):
            block = self.modules[name].impl.forward(None, None, None, None, cache, entries[index])
            if not np.array_equal(block[:, slots], values):
                if not self.mixes:
                    raise WrongPageError(f"rank {self.rank}, {name}, position {index}, block {table[index]}")
                want += 1
                break
        for index, slots, values in split_by_block(end - 1 if layer.kind == "mamba" else computed, end):
            words[table[index]][:, slots] = values

    def shutdown(self) -> None:
        if hasattr(self, "connector"):
            self.connector.shutdown()


class _SimulatedExecutor(Executor):
    """Calls the simulated workers in turn, on the calling thread."""

    supports_pp = True

    def __init__(self, config: Any, workers: list[SimulatedWorker], prompts: Callable[[str], Sequence[int]]) -> None:
        super().__init__(config)
        self._workers = workers
        self._prompts = prompts
        self._unsampled: deque[Any] = deque()
        self._wrappers = [WorkerWrapperBase(worker.rank) for worker in workers]
        for wrapper, worker in zip(self._wrappers, workers, strict=True):
            wrapper.worker, wrapper.vllm_config = worker, config
        self.collective_rpc("init_device")
        self.collective_rpc("reload_weights")

    def _init_executor(self) -> None:
        pass

    def check_health(self) -> None:
        pass

    def collective_rpc(
        self, method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None, *_: Any, **__: Any
    ) -> list[Any]:
        is_wrapped = callable(method) or method == "init_device"
        targets = self._wrappers if is_wrapped else [worker for worker in self._workers if hasattr(worker, method)]
        return [run_method(target, method, args, kwargs or {}) for target in targets]

    def execute_model(self, step: Any, non_block: bool = False) -> Any:
        outputs = [worker.execute(worker.receive(step), self._prompts) for worker in self._workers]
        output = self.kv_output_aggregator.aggregate(outputs) if self.kv_output_aggregator else outputs[0]
        if step.total_num_scheduled_tokens:
            self._unsampled.append(output)
            output = None
        return _completed_future(output) if non_block else output

    def take_draft_token_ids(self) -> Any:
        return self._workers[0].propose()

    def sample_tokens(self, grammar_output: Any, non_block: bool = False) -> Any:
        output = self._unsampled.popleft()
        return _completed_future(output) if non_block else output


def _completed_future(value: Any) -> Future[Any]:
    future: Future[Any] = Future()
    future.set_result(value)
    return future


class SimulatedEngine:
    """vLLM's engine core with simulated workers. Any step raises WrongPageError if the KV cache is wrong."""

    worker_class = SimulatedWorker

    def __init__(
        self,
        weights: str,
        socket: str,
        model: Sequence[Layer] = (Layer(),) * 3,
        *,
        overlap: bool = False,
        kv_heads: int = 0,
        order: str = "HNC",
        engine: dict[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        """Start the engine core and its workers.

        overlap enables asynchronous scheduling. engine holds vLLM's options, and settings holds the
        connector's. kv_heads is the model's total, by default two per rank. order is that of a block.
        """
        os.environ.update(ENVIRONMENT)
        defaults = {"num_gpu_blocks_override": 100, "max_model_len": 600, "max_num_seqs": 8}
        defaults["kv_transfer_config"] = transfer_config(socket, **settings)
        arguments = options(weights, socket) | defaults | (engine or {})
        kv_heads = kv_heads or 2 * arguments.get("tensor_parallel_size", 1)
        arguments["hf_overrides"] = {"num_key_value_heads": kv_heads} | arguments.get("hf_overrides", {})
        config = EngineArgs(**arguments).create_engine_config()
        config.scheduler_config.async_scheduling = overlap  # the CPU platform turns it off
        if any(layer.kind == "mamba" for layer in model):
            config.cache_config.mamba_cache_mode = "align"
            config.cache_config.mamba_block_size = config.cache_config.block_size
        ranks = range(config.parallel_config.world_size)
        self._start(config, [self.worker_class(config, rank, model, order) for rank in ranks])

    def _start(self, config: Any, workers: list[Any]) -> None:
        self.requests: dict[str, Any] = {}
        self.params: dict[str, Any] = {}  # the kv_transfer_params of each response
        self.last_outputs: dict[str, Any] = {}  # each request's latest EngineCoreOutput
        self.first_computed: dict[str, int] = {}  # by request, the tokens cached at its first step
        self.workers = workers
        self.core = EngineCore(config, lambda c: _SimulatedExecutor(c, self.workers, self._tokens), True)
        self.scheduler = self.core.scheduler
        self.pool = self.scheduler.kv_cache_manager.block_pool
        self.drain()

    def _tokens(self, name: str) -> Sequence[int]:
        return list(self.requests[name].all_token_ids)

    @property
    def connector_scheduler(self) -> Any:
        """The connector's scheduler side."""
        return self.scheduler.connector.scheduler

    def metric(self, name: str) -> float:
        return self.connector_scheduler.metrics.values[name]

    def add(self, prompt: list[int], new: int = 4, params: Any = None, **fields: Any) -> Any:
        """Add a request that generates `new` tokens. Requests are named "0", "1" and so on."""
        sampling = SamplingParams(max_tokens=new, ignore_eos=True, extra_args={"kv_transfer_params": params})
        name = str(len(self.requests))
        request = self.requests[name] = Request(
            name, prompt, sampling, None, block_hasher=self.core.request_block_hasher, **fields
        )
        self.core.add_request(request)
        return request

    def step(self) -> None:
        outputs, executed = self.core.step_fn()
        assert not any(worker.faults for worker in self.workers), "unmapped or incomplete weights were read"
        for output in (output for batch in (outputs or {}).values() for output in batch.outputs):
            self.params[output.request_id] = output.kv_transfer_params
            self.last_outputs[output.request_id] = output
        for name, sequence in self.workers[0].sequences.items():
            self.first_computed.setdefault(name, sequence.computed)
        if not executed:
            time.sleep(0.001)

    def step_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while not condition():
            assert time.monotonic() < deadline, "the engine is stuck"
            self.step()

    def drain(self) -> None:
        """Step until idle, as vLLM's main loop does, and check that no block has leaked."""
        self.step_until(lambda: not self.scheduler.has_requests() and not self.core.batch_queue)
        assert self.pool.get_num_free_blocks() == self.pool.num_gpu_blocks - 1  # the null block is never free

    def run(self, *prompts: list[int], new: int = 4, params: Any = None) -> list[int]:
        """Clear vLLM's own cache, run the prompts together and return each one's cached tokens."""
        self.clear_vllm_cache()
        requests = [self.add(prompt, new, params) for prompt in prompts]
        self.drain()
        assert [request.num_output_tokens for request in requests] == [new] * len(prompts)
        return [self.first_computed[request.request_id] for request in requests]

    def clear_vllm_cache(self) -> None:
        """Reset vLLM's prefix cache and zero its KV tensors, so that further hits come from kvtier."""
        self.drain()
        assert self.core.reset_prefix_cache()
        for worker in self.workers:
            for cache in worker.caches.values():
                cache.zero_()

    def wait_attached(self) -> None:
        for connector_side in (self.connector_scheduler, *(worker.connector.worker for worker in self.workers)):
            connector_side.link.client.wait_ready(60)

    def close(self) -> None:
        self.core.model_executor.shutdown()
        self.scheduler.shutdown()


class ServerExecutor(_SimulatedExecutor):
    """Lets a real `vllm serve` run over one simulated worker, as its --distributed-executor-backend."""

    supported_tasks = ("generate",)

    def __init__(self, config: Any) -> None:
        self._tokens: dict[str, Sequence[int]] = {}
        super().__init__(config, [SimulatedWorker(config, 0, (Layer(),) * 3, "HNC")], self._tokens.__getitem__)

    def execute_model(self, step: Any, non_block: bool = False) -> Any:
        self._tokens.update({new.req_id: new.prompt_token_ids for new in step.scheduled_new_reqs})
        return super().execute_model(step, non_block)
