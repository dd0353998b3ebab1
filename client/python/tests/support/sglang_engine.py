"""Runs SGLang's real arguments, pools, scheduler and radix tree around a model that computes nothing.

SGLang's state is process-wide, so each engine needs a process for each of its ranks:

    def scenario(n):
        engine = start(BINARY, n, "dense", pages=256, cache="kvtier")
        return engine.prefill(list(range(1000)))

    with node(BINARY) as n:
        assert on_ranks(2, scenario, n) == [1000, 1000]

The ranks are forked, which gRPC does not survive: the parent must not have opened a kvtier client.
"""

from __future__ import annotations

import sglang_cuda  # isort: split

import contextlib
import functools
import json
import multiprocessing
import multiprocessing.connection
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
import types
import urllib.request
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import sglang_hicache_kernels
import torch
from launcher import Node, Nodes
from model_shapes import dimensions
from sglang.srt import runtime_context
from sglang.srt.distributed import bootstrap, parallel_state
from sglang.srt.distributed.utils import get_pp_indices
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.managers import scheduler, tp_worker  # noqa: F401  # imported once, instead of by every rank
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.mem_cache import allocation, l2_transfer
from sglang.srt.mem_cache.pool_host import base as host_base
from sglang.srt.mem_cache.pool_host import common as host_common
from sglang.srt.mem_cache.unified_cache import unified_cache_linker
from sglang.srt.model_executor import model_runner
from sglang.srt.models.registry import ModelRegistry
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import prepare_server_args
from sglang.srt.speculative import eagle_worker_v2
from sglang_stream import ForwardStream

import kvtier._integration.saver
import kvtier.sglang.exclusive
import kvtier.sglang.keys
import kvtier.sglang.unlisted

assert kvtier.sglang.unlisted.SOURCE.variables  # searched once, instead of by every rank

REPLY_TOKEN = 7  # the only one that the model generates

_HANG_SECONDS = 900  # only guards against hangs
_PATIENCE = {"stall_timeout": 60, "fetch_timeout": 60}  # counts must not depend on the machine's load


def nothing(*_: Any, **__: Any) -> None:
    pass


# Nodes, flags and checkpoints.


@contextlib.contextmanager
def node(binary: str | Path, **flags: str) -> Iterator[Node]:
    """Run a node, and point the engines that are started meanwhile to it. Keywords become its flags."""
    with contextlib.closing(Nodes()) as nodes:
        started = nodes(binary=str(binary), http_listen="127.0.0.1:0", **flags)
        with mock.patch.dict(os.environ, KVTIER_SOCKET=started.socket):
            yield started


def metrics(node: Node, *prefixes: str) -> dict[str, float]:
    """Return the node's series that begin with one of the prefixes and are not zero."""
    with urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/metrics") as response:
        lines = response.read().decode().splitlines()
    samples = (line.rsplit(" ", 1) for line in lines if line.startswith(prefixes))
    return {name: float(value) for name, value in samples if float(value)}


def kvtier_run(binary: str | Path, flags: Sequence[str]) -> list[str]:
    """Return SGLang's flags as `kvtier run` completes them. Raises RuntimeError if it refuses them."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("KVTIER_")}
    command = [binary, "run", "--ram=1GiB", "--dry-run", "--", "sglang", "serve", *flags]
    done = subprocess.run(command, capture_output=True, text=True, env=env, timeout=_HANG_SECONDS)
    if done.returncode:
        raise RuntimeError(done.stderr.strip())
    return shlex.split(done.stdout.replace("\\\n", " ").partition("sglang serve")[2].splitlines()[0])


def linker_flags(**settings: Any) -> list[str]:
    """Return the flag that configures a patient linker. Keywords are its settings, and None selects a default."""
    config = {"linker": "KvtierLinker", "linker_module_path": "kvtier.sglang"}
    extra = {"staging_bytes": 4 << 20} | _PATIENCE | settings
    if policy := extra.pop("prefetch_policy", None):
        config["prefetch_policy"] = policy
    extra = {name: value for name, value in extra.items() if value is not None}
    return ["--unified-cache-external-linker-config", json.dumps(config | {"linker_extra_config": extra})]


def storage_flags(**settings: Any) -> list[str]:
    """Return the flags that put a patient storage backend beneath HiCache. Keywords are added to its settings."""
    config = {"backend_name": "kvtier", "module_path": "kvtier.sglang", "class_name": "KvtierHiCache"}
    config |= {"interface_v1": 1, "hicache_storage_pass_prefix_keys": True, "prefetch_threshold": 64}
    config |= {"staging_bytes": 4 << 20} | _PATIENCE | settings
    return [
        *("--hicache-storage-prefetch-policy", "wait_complete", "--hicache-storage-backend", "dynamic"),
        *("--hicache-storage-backend-extra-config", json.dumps(config)),
    ]


def checkpoint(directory: Path, config: dict[str, Any]) -> str:
    """Write a checkpoint without weights, unless another rank or engine has, and return its path."""
    draft = Path(tempfile.mkdtemp(dir=directory.parent))
    (draft / "config.json").write_text(json.dumps(config))
    (draft / "model.safetensors").write_bytes(b"\2\0\0\0\0\0\0\0{}")
    try:
        draft.rename(directory)
    except OSError:
        shutil.rmtree(draft)
    assert (directory / "config.json").read_text() == json.dumps(config), f"{directory} holds another model"
    return str(directory)


# Processes.

_parent: Any = None  # in a rank, its pipe to on_ranks


def on_ranks(
    size: int, function: Callable[..., Any], *args: Any, actions: Mapping[str, Callable[[], Any]] | None = None
) -> list[Any]:
    """Call a function in one new process per rank. An Engine that it creates is that rank of one engine.

    Args:
        size: The number of ranks, which must match the engine's flags.
        function: It may be a closure. All ranks of a group must submit the same requests and take the same steps.
        args: The function's arguments.
        actions: What the ranks can ask for with `in_parent`, such as restarting the node.

    Returns:
        Each rank's result.

    Raises:
        AssertionError: A rank has raised, died or hung. The others are killed.
    """
    context = multiprocessing.get_context("fork")
    pipes, processes = [], []
    with tempfile.TemporaryDirectory() as directory:
        try:
            for rank in range(size):
                ours, theirs = context.Pipe()
                world = sglang_cuda.World(rank, size, f"{directory}/store")
                process = context.Process(target=_run_rank, args=(world, theirs, function, args))
                process.start()
                theirs.close()
                pipes.append(ours)
                processes.append(process)

            while True:
                kinds, values = zip(*_receive_from_all(pipes), strict=True)
                if set(kinds) == {"result"}:
                    return list(values)
                assert set(kinds) == {"action"}, f"only some ranks have ended: {values}"
                assert len(set(values)) == 1, f"the ranks ask for different actions: {values}"
                answer = (actions or {})[values[0]]()
                for pipe in pipes:
                    pipe.send(answer)
        finally:
            for process in processes:
                process.kill()
                process.join()


def forked(function: Callable[..., Any], *args: Any, actions: Mapping[str, Callable[[], Any]] | None = None) -> Any:
    """Call a function in a new process, as `on_ranks` does for an engine of one rank, and return its result."""
    return on_ranks(1, function, *args, actions=actions)[0]


def in_parent(action: str) -> Any:
    """Wait for all ranks to get here, let `on_ranks` run one of its actions, and return the result of that."""
    _parent.send(("action", action))
    return _parent.recv()


def _run_rank(world: sglang_cuda.World, pipe: Any, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
    global _parent
    _parent, sglang_cuda.world = pipe, world
    try:
        result = function(*args)
        sys.stdout.flush()
        pipe.send(("result", result))
    except BaseException:
        pipe.send(("error", traceback.format_exc()))

    # Stay until the parent ends all ranks, because an exit would fail the others' last collectives.
    multiprocessing.parent_process().join(_HANG_SECONDS)
    os._exit(0)


def _receive_from_all(pipes: list[Any]) -> list[tuple[str, Any]]:
    """Return each rank's next message. Fails at the first error, since the others may be waiting for that rank."""
    messages: dict[int, tuple[str, Any]] = {}
    while waiting := [pipe for rank, pipe in enumerate(pipes) if rank not in messages]:
        ready = multiprocessing.connection.wait(waiting, _HANG_SECONDS)
        assert ready, f"ranks {[pipes.index(pipe) for pipe in waiting]} hang"
        rank = pipes.index(ready[0])
        try:
            kind, value = pipes[rank].recv()
        except EOFError:
            kind, value = "error", "its process died"
        if kind == "error":
            raise AssertionError(f"rank {rank} failed: {value}")
        messages[rank] = kind, value
    return [messages[rank] for rank in range(len(pipes))]


# The engine.


class _Model(torch.nn.Module):
    """Stands in for every model class."""

    hot_token_id = None
    layers = ()
    set_eagle3_layers_to_capture = nothing

    def __init__(self, model_config: Any) -> None:
        super().__init__()
        self.config = model_config.hf_config
        text = model_config.hf_text_config
        parallel = runtime_context.get_parallel()
        if parallel.pp_size > 1:
            self.start_layer, self.end_layer = get_pp_indices(
                text.num_hidden_layers, parallel.pp_rank, parallel.pp_size
            )
        if text.model_type.startswith(("gemma", "gpt_oss")):
            self.get_attention_sliding_window_size = lambda: text.sliding_window - 1

    def forward(self, pp_proxy_tensors: Any = None) -> None:  # SGLang looks for this parameter
        raise NotImplementedError


class _AnyArchitecture(dict[str, Any]):
    def __contains__(self, name: object) -> bool:
        return True

    def __getitem__(self, name: str) -> Any:
        return _Model

    get = __getitem__


def _load_model(model_config: Any, **_: Any) -> Any:
    loader = types.SimpleNamespace(preloaded_weights_bytes=0)
    model = _Model(model_config)
    return types.SimpleNamespace(loader=loader, model=model, startup_weight_load=None, remote_instance_weight_info=None)


def _replace_model() -> None:
    ModelRegistry.models, ModelRegistry._default_models_loaded = _AnyArchitecture(), True
    model_runner.load_model_with_memory_saver = _load_model
    model_runner.check_layer_types_hybrid_swa_split = nothing
    model_runner.ModelRunner.check_quantized_moe_compatibility = nothing

    draft = eagle_worker_v2.EagleDraftWorker
    draft._share_target_embed_and_head = draft._init_draft_probs_vocab_scatter = nothing
    draft.hot_token_id = None


def _replace_kernels() -> None:
    import flashinfer.decode

    runner = model_runner.ModelRunner
    runner.prewarm_sampling = runner.maybe_warmup_bf16_gemms = nothing
    runner.maybe_precompile_model_kernels_after_loading = eagle_worker_v2.EAGLEWorkerV2.prewarm_sampling = nothing
    runner.attn_backend = None
    for name in ("init_all_attention_backends", "init_all_cuda_graphs", "init_mamba_backend"):
        setattr(scheduler.Scheduler, name, nothing)
    scheduler.prewarm_graph_pool_borrow = scheduler.initialize_bf16_gemm_config = nothing
    scheduler.is_confidential_compute.__wrapped__.__code__ = (lambda: False).__code__  # many modules import it
    allocation.support_triton = lambda backend: False
    allocation.get_last_loc_triton = allocation.get_last_loc_torch
    flashinfer.decode.trtllm_batch_decode_with_kv_cache_mla = lambda enable_dcp=False: None  # DCP needs this parameter

    host_common._cuda_host_register = nothing
    host_base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 1 << 30  # HiCache's host pools are small here


def _replace_communication(hands_over: bool) -> None:
    """Leave out the devices' communicators and the tokenizer's sockets, and unless hands_over, the decode engine."""
    create_group, init_disaggregation = (
        parallel_state.GroupCoordinator.__init__,
        scheduler.Scheduler.init_disaggregation,
    )

    def create_plain_group(self: Any, **options: Any) -> None:
        create_group(self, **options | {name: False for name in options if name.startswith("use_")})

    @functools.wraps(init_disaggregation)  # the linker's check at startup looks for what it assigns
    def serve_alone(self: Any) -> None:  # the arguments and the pools remain those of a prefill engine
        runtime_context.get_context().override("test", disaggregation_mode="null")
        init_disaggregation(self)

    parallel_state.GroupCoordinator.__init__ = create_plain_group
    bootstrap._prewarm_nccl = bootstrap._prewarm_lm_head_all_to_all = nothing
    bootstrap.maybe_init_shared_mooncake_transfer_engine = nothing
    if not hands_over:
        scheduler.Scheduler.init_disaggregation = serve_alone
    scheduler.SchedulerIpcChannels = mock.MagicMock()
    scheduler.create_load_snapshot_writer = nothing


class Engine:
    """One rank's scheduler, whose own event loop the caller steps. It serves the model "m".

    Attributes:
        rank: Its number among all ranks of `on_ranks`.
        args: SGLang's resolved arguments.
        scheduler: SGLang's Scheduler.
        cache: Its UnifiedRadixCache.
        allocator: Its allocator of token slots.
        forward: Called at the launch of each batch, in place of the model. Replace it to write to the pools. If it
            returns a function, that runs as late as a GPU may run the pass.
        inputs: Messages that the scheduler receives in its next step, such as an AbortReq.
        computed: The tokens that it has prefilled.
    """

    hands_over = False  # a prefill engine runs its own event loops, and needs a decode engine

    def __init__(self, path: str, flags: Sequence[str], hicache_copies: bool = False) -> None:
        """Start as `sglang serve --model-path PATH FLAGS` does. $SGLANG_TEST_LOG sets the log level.

        HiCache moves no bytes between the device and its host cache, unless `hicache_copies` is set.
        """
        if hicache_copies:
            sglang_hicache_kernels.install()
        else:
            l2_transfer.L2TransferEngine._prepare_transfers = lambda self, transfers: []
        _replace_model()
        _replace_kernels()
        _replace_communication(self.hands_over)
        kvtier._integration.saver._RESERVE_TIMEOUT = 60  # a busy machine must not fail saves
        kvtier.sglang.exclusive._MAX_STEP_WAIT = 60
        kvtier.sglang.keys.changed_since = lambda *_: False  # the checkpoint may be younger than the process

        common = ["--model-path", path, "--served-model-name", "m", "--skip-tokenizer-init", "--random-seed", "1"]
        common += ["--grammar-backend", "none", "--watchdog-timeout", "9999"]
        args = prepare_server_args([*common, "--log-level", os.environ.get("SGLANG_TEST_LOG", "error"), *flags])
        args.resolve_once()
        args.check_server_args()

        self.rank = sglang_cuda.world.rank
        dp_rank = self.rank % args.tp_size * args.attn_dp_size // args.tp_size if "--attn-dp-size" in flags else None
        scheduler.publish(args, role="scheduler", ranks=scheduler.SpawnRanks(self.rank, dp_rank, gpu_id=0))
        self.args = runtime_context.get_context().resolved_server_args_dict()
        self.scheduler = scheduler.Scheduler(args, mock.MagicMock(nccl_port=1))
        self.cache = self.scheduler.tree_cache
        self.allocator = self.scheduler.token_to_kv_pool_allocator
        self.forward: Callable[[Any], Callable[[], None] | None] = nothing
        self.inputs: list[Any] = []
        self.computed = 0
        self._requests = 0

        for allocator in (self.allocator, *vars(self.allocator).values()):
            if hasattr(allocator, "use_triton_kernels"):
                allocator.use_triton_kernels = False
            if getattr(allocator, "supports_fused_decode_write", False):
                allocator.supports_fused_decode_write = False
        if self.args["pp_size"] > 1:  # without a model, each stage steps on its own, with one batch at a time
            self.scheduler.init_pp_loop_state()
        type(self.scheduler.output_streamer).stream_output = nothing
        # Without a model, the groups of DP attention need not step together.
        type(self.scheduler.dp_attn_adapter).maybe_prepare_mlp_sync_batch = lambda _, batch, *__, **___: batch

        self._stream = unified_cache_linker.device_module = ForwardStream(self.scheduler.forward_stream)
        self.scheduler.run_batch = self._run_batch
        self.scheduler.maybe_sleep_on_idle = self.scheduler.publish_load_snapshot = nothing
        self.scheduler.load_publisher = types.SimpleNamespace(publish_load_stat=nothing)
        self.scheduler._war_barrier_enabled = False
        type(self.scheduler.request_receiver).recv_requests = self._receive

    def _receive(self, **_: Any) -> list[Any]:
        self.scheduler.gracefully_exit = True  # the event loop returns after this iteration
        inputs, self.inputs = self.inputs, []
        return inputs

    def _run_batch(self, batch: Any) -> Any:
        """Launch a pass. This replaces the scheduler's method, which needs a model and its kernels."""
        launch = self.scheduler._on_step_launch(batch)
        if batch.forward_mode.is_extend():
            self.computed += batch.extend_num_tokens
        ended = self._stream.launch(self.forward(batch) or nothing)

        logits = LogitsProcessorOutput(next_token_logits=None)
        tokens = torch.full((len(batch.reqs),), REPLY_TOKEN)
        result = scheduler.GenerationBatchResult(logits_output=logits, next_token_ids=tokens)
        result.forward_launch = launch
        result.copy_done = ended
        batch.input_ids = None
        return result

    def submit(self, tokens: Sequence[int], custom_params: Any = None, reply: int = 1, **fields: Any) -> Any:
        """Queue a request for so many tokens, and return SGLang's Req. Keywords are of TokenizedGenerateReqInput."""
        sampling = SamplingParams(max_new_tokens=reply, temperature=0, custom_params=custom_params)
        sampling.normalize(None)
        self._requests += 1
        unused = dict.fromkeys(("input_text", "input_embeds", "mm_inputs", "token_type_ids", "token_ids_logprob"))
        unused |= {"return_logprob": False, "logprob_start_len": -1, "top_logprobs_num": 0, "stream": False}
        rid = f"{self._requests:06}"  # an abort applies to every ID that starts with its own
        self.scheduler.handle_generate_request(
            TokenizedGenerateReqInput(
                rid=rid, input_ids=array("q", tokens), sampling_params=sampling, **unused | fields
            )
        )
        (request,) = (queued for queued in self._arrivals() if queued.rid == rid)
        return request

    def _arrivals(self) -> Any:
        """Return the queue that a new request joins."""
        return self.scheduler.waiting_queue

    def limit_adapters(self, per_batch: int) -> None:
        """Schedule requests by their lora_id, as with --max-loras-per-batch. The adapters have no weights."""
        self.scheduler.enable_lora = True
        self.scheduler.enable_lora_overlap_loading = False
        self.scheduler.lora_drainer = None
        manager = types.SimpleNamespace(validate_lora_batch=lambda adapters: len(adapters) <= per_batch)
        self.scheduler.tp_worker.model_runner.lora_manager = manager

    def start_transfers_between_steps(self) -> None:
        """Start the linker's transfers only in `settle`, so that none ends by chance in the step that has queued it."""
        transfers = self.cache.linker.cache_linker._transfers
        queued: list[Callable[[], Any]] = []
        wait = transfers.wait

        def start_and_wait() -> None:
            while queued:
                queued.pop(0)()
            wait()

        transfers._starter.submit = lambda *call: queued.append(functools.partial(*call))
        transfers.wait = start_and_wait

    def settle(self) -> None:
        """Let the transfers end, as they would during a real forward pass."""
        if self.cache.linker is not None:
            transfers = getattr(self.cache.linker.cache_linker, "_transfers", None)
            if transfers is not None:  # the engine may run without the cache
                transfers.wait()
        elif self.cache.enable_storage:
            self.cache.check_hicache_events()
            while self.cache.ongoing_backup or self.cache.ongoing_write_through:
                time.sleep(0.001)
                self.cache.check_hicache_events()

    def step(self, settle: bool = True) -> None:
        """Run one iteration of the scheduler's event loop. Without `settle`, transfers may still be running."""
        if settle:
            self.settle()

        self.scheduler.gracefully_exit = False
        if runtime_context.get_schedule().launches_before_result:
            self.scheduler.event_loop_overlap()
        else:
            self.scheduler.event_loop_normal()
        self._stream.raise_error()

        if not self.scheduler.last_batch and (self.cache.enable_storage or not settle):
            time.sleep(0.002)  # leave the processor to the transfers

    def prefill(self, *prompts: Sequence[int], settle: bool = True, **fields: Any) -> int:
        """Run requests that arrive together to their end, and return how many tokens the engine computed."""
        before = self.computed
        requests = [self.submit(tokens, **fields) for tokens in prompts]
        deadline = time.monotonic() + _HANG_SECONDS / 3
        while not all(request.finished() for request in requests):
            assert time.monotonic() < deadline, "the scheduler is stuck"
            self.step(settle)
        self.step(settle)  # takes them out of the batch

        for request in requests:
            assert request.output_ids, request.finished_reason.to_json()
        return self.computed - before

    def flush(self) -> None:
        """Empty the engine's own cache, as /flush_cache does."""
        deadline = time.monotonic() + _HANG_SECONDS / 3
        self.step()
        while not self.scheduler.is_fully_idle():  # the end of one transfer may start another
            assert time.monotonic() < deadline, "the scheduler does not become idle"
            self.step()
        assert self.scheduler.flush_cache()


# Small models, one of each kind.


def qwen3_5(kind: str, architecture: str, text: dict[str, Any]) -> dict[str, Any]:
    """Return the config.json of a Qwen3.5 checkpoint, which nests that of its text model."""
    layers = ["full_attention" if i % 4 == 3 else "linear_attention" for i in range(text["num_hidden_layers"])]
    text = text | {"model_type": f"{kind}_text", "layer_types": layers, "full_attention_interval": 4}
    del text["architectures"]
    return {"architectures": [architecture], "model_type": kind, "text_config": text, "dtype": "bfloat16"}


PAGE_TOKENS = 64
WINDOW_TOKENS = 64
PAGE_BYTES = 32 << 10  # of full attention on one rank, in all three models
_STATE_BYTES = 407_040  # of the recurrent model on one rank
_WINDOW_RATIO = 0.2  # of the window's pool to that of full attention


def _small_models(ranks: int) -> dict[str, tuple[dict[str, Any], str]]:
    """Return each model's config.json and flags. Every rank has heads of its own, and pages of PAGE_BYTES."""
    dense = dimensions("LlamaForCausalLM", "llama", 1, ranks, ranks, 128, 128 * ranks)
    # As in gpt-oss, half of the layers have a short window.
    window = dimensions(
        "GptOssForCausalLM", "gpt_oss", 2, 2 * ranks, 2 * ranks, 64, 128 * ranks, sliding_window=WINDOW_TOKENS
    )
    # A state is as large as 12 pages. That is Qwen3.5-397B's ratio, for prompts of an eighth of their real length.
    recurrent = dimensions("", "", 4, ranks, ranks, 128, 128 * ranks)
    recurrent |= {"linear_num_value_heads": 4 * ranks, "linear_num_key_heads": ranks}
    return {
        "dense": (dense, ""),
        "window": (window, f"--swa-full-tokens-ratio {_WINDOW_RATIO}"),
        "recurrent": (qwen3_5("qwen3_5", "Qwen3_5ForConditionalGeneration", recurrent), "--mamba-ssm-dtype bfloat16"),
    }


MODELS = _small_models(1)


def start(
    binary: str | Path,
    node: Node,
    model: str,
    pages: int,
    cache: str = "kvtier",
    host_bytes: float = 0,
    more: str = "",
    extra: dict[str, Any] | None = None,
    kind: type[Engine] = Engine,
) -> Engine:
    """Start one of MODELS, with tensor parallelism over all ranks of `on_ranks`.

    Args:
        binary: The kvtier command, whose `run` completes the linker's flags.
        node: The running node. The checkpoint is written to its directory.
        model: "dense", "window" or "recurrent".
        pages: The size of the device's cache.
        cache: "kvtier" for the linker, "storage" for the storage backend without a host cache,
            "write_through" or "write_back" for HiCache alone, or "none".
        host_bytes: The size of HiCache's host cache on each rank.
        more: Further flags, which override the others.
        extra: Further settings of kvtier's adapter.
        kind: Engine, or a class of `sglang_variants`.
    """
    ranks = sglang_cuda.world.size
    config, model_flags = _small_models(ranks)[model]
    states = max(pages // 32, 24)
    flags = shlex.split(
        f"{model_flags} --tp {ranks} --page-size {PAGE_TOKENS} --max-total-tokens {pages * PAGE_TOKENS} "
        f"--max-running-requests 4 --chunked-prefill-size 2048 --max-mamba-cache-size {states} "
        f"--attention-backend trtllm_mha {more}"
    )

    if cache == "kvtier":
        flags = kvtier_run(binary, flags + linker_flags(**extra or {}))
    elif cache == "storage":
        flags += ["--enable-hierarchical-cache", "--hicache-host-memory-mode", "buffer_only", "--hicache-ratio", "0.5"]
        flags += storage_flags(**extra or {})
    elif cache != "none":
        other_bytes = {"dense": 0, "window": pages * PAGE_BYTES * _WINDOW_RATIO, "recurrent": states * _STATE_BYTES}
        ratio = host_bytes / (pages * PAGE_BYTES + other_bytes[model])
        flags += ["--enable-hierarchical-cache", "--hicache-write-policy", cache, "--hicache-ratio", str(ratio)]
    return kind(checkpoint(node.directory / f"{model}-{ranks}", config), flags)
