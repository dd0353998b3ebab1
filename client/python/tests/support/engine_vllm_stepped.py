"""A simulated engine in which the test decides the order of all events, so that a run can be repeated.

vLLM's scheduler, the connector and the node are real. But the connector's background tasks run on the test's
thread, between the engine's steps, and its clock advances only with those steps. A hang therefore shows as a
number of steps without progress, however busy the machine is.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import gc
import random
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import transformers as hf
from conftest import eventually
from engine_vllm_child import transfer_config
from engine_vllm_runner import STALE_WORD, RunnerWorker
from engine_vllm_sim import Layer, SimulatedEngine
from launcher import Node, Nodes
from test_session import CLUSTER
from test_session_tracker import find_session
from vllm import SamplingParams
from vllm.v1.request import Request

import kvtier
from kvtier._integration import loader, saver
from kvtier.vllm import admission, compare, compat, matcher, partial, saves, scheduler, usage
from kvtier.vllm.inplace import virtual_blocks

MAX_TOKENS = 384  # of a request, by default
STEP_SECONDS = 0.02
HANG_STEPS = 400  # without a computed token or a pending task
MAX_STEPS = 20_000  # of one wait

STATE = Layer("mamba")
MODELS = {
    "dense": [Layer(), Layer()],
    "indexer": [Layer(), Layer(), Layer("indexer")],
    "window": [Layer(), Layer("window")],
    "gemma": [Layer(), *[Layer("window", window=33)] * 5],
    "only windows": [Layer("window")] * 2,
    "page sizes": [Layer(head_size=2), Layer("window", window=20), Layer("window", 4, window=40)],
    "small window pages": [Layer(head_size=4), Layer("window")],
    "three windows": [Layer(), *[Layer("window")] * 3],
    "chunked": [Layer(), Layer("chunked")],
    "dflash": [Layer(), Layer(), Layer("dflash")],
    "qwen": [Layer(), *[STATE] * 3],
    "kimi": [Layer("mla", 32), *[STATE] * 3],
    "window and state": [Layer(), STATE, Layer("window")],
}


class HangError(AssertionError):
    """The engine has requests, but does not finish them."""

    def __init__(self, engine: SteppedEngine) -> None:
        stuck = [
            f"{name}: {request.status.name} at {request.num_computed_tokens} of {request.num_tokens} tokens"
            for name, request in engine.scheduler.requests.items()
        ]
        super().__init__(f"{engine.used_blocks} blocks used and {engine.pool.get_num_free_blocks()} free; {stuck}")
        self.engine = engine


@dataclass(eq=False)
class Task:
    """A call that the connector has submitted to one of its thread pools."""

    pool: str  # such as "kvtier-load"
    function: Callable[..., Any]
    args: tuple[Any, ...]
    submitted: int  # the rig's step
    future: Future[Any] = dataclasses.field(default_factory=Future)

    @property
    def load(self) -> Any:
        """The LoadJob that the task works on, or None."""
        return next((arg.job for arg in self.args if isinstance(arg, loader.Load)), None)

    def run(self) -> None:
        if not self.future.set_running_or_notify_cancel():
            return
        try:
            self.future.set_result(self.function(*self.args))
        except kvtier.KvtierError as e:  # any other exception is a bug, and fails the test
            self.future.set_exception(e)


class _Pool:
    """Replaces a ThreadPoolExecutor. Like one, it works only on as many of its oldest tasks as it has threads."""

    def __init__(self, rig: Rig, threads: int, name: str) -> None:
        self._rig = rig
        self._threads = threads
        self._name = name
        self.tasks: list[Task] = []

    def submit(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        task = Task(self._name, function, args, self._rig.steps)

        # Saves and spot checks block on the tasks that they submit. With one thread, those must run at once.
        if self._rig.running_pool in ("kvtier-computed", "kvtier-spot-check"):
            task.run()
        else:
            self.tasks.append(task)
        return task.future

    def run_due(self) -> None:
        while task := next(filter(self._rig.is_due, self.tasks[: self._threads]), None):
            self.tasks.remove(task)
            self._rig.running_pool = self._name
            task.run()
            self._rig.running_pool = ""

    def shutdown(self, **_: Any) -> None:
        self.tasks.clear()


class Rig:
    """Starts engines, and owns their clock, their background tasks and the injected failures.

    Attributes:
        steps: The steps that all engines have taken.
        is_due: Decides whether a task completes before the next step.
        fails_fetch: Decides whether a fetch for the named request fails.
        fails_save: Decides whether a reservation fails.
        forecast: Returns the seconds that a hit on a disk would take. The node's real disk is never slow.
        max_waits: What the connector was willing to wait, at each call of AdmitLoad.
        open_loads: The loads that it has asked a node to admit, and not ended.
        warnings: The operations that the connector has logged as failed.
    """

    def __init__(self, patch: pytest.MonkeyPatch, checkpoints: Path, cleanup: contextlib.ExitStack) -> None:
        self.steps = 0
        self.running_pool = ""
        self.warnings: list[str] = []
        self.max_waits: list[float] = []
        self.open_loads: set[kvtier.LoadKey] = set()
        self._checkpoints = checkpoints
        self._cleanup = cleanup
        self._pools: list[_Pool] = []
        self._bugs: list[Exception] = []
        self.heal()

        for module in (matcher, scheduler, saver):
            patch.setattr(module, "start_pool", self._start_pool)
        for module in (loader, saver, compare):
            patch.setattr(module, "start_device_pool", self._start_pool)
        for module in (matcher, saves, scheduler, virtual_blocks):
            patch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 1000 + self.steps * STEP_SECONDS))
        for module in (admission, matcher, saves, scheduler, saver, loader, compare):
            patch.setattr(module, "log_failure", self._log_failure)
        patch.setattr(saver, "_MAX_LAG", 3600)  # in real time, which a busy machine can use up

        _inject(patch, loader.Loader, "_fetch", lambda load: self.fails_fetch(load.job.request))
        _inject(patch, saver.Saver, "_reserve", lambda _: self.fails_save())
        self._inject_forecasts(patch)

        # These would make each engine's start slower, or keep its memory for good.
        patch.setattr(compat, "check_interface", lambda adapter, _: _check_interface_once(adapter))
        patch.setattr("vllm.model_executor.models.registry._run_in_subprocess", lambda function: function())
        patch.setattr("vllm.v1.engine.core.freeze_gc_heap", lambda: None)
        patch.setattr("vllm.v1.engine.core.enable_envs_cache", lambda: None)

    def _inject_forecasts(self, patch: pytest.MonkeyPatch) -> None:
        real_admit, real_end = kvtier.Client.admit_load, kvtier.Client.end_load

        def admit(
            client: kvtier.Client, ns: Any, hashes: Any, key: kvtier.LoadKey, max_wait: float, **where: Any
        ) -> kvtier.Admission:
            self.max_waits.append(max_wait)
            self.open_loads.add(key)
            admitted, forecast = real_admit(client, ns, hashes, key, **where), self.forecast()
            if not max_wait or forecast <= max_wait:
                return admitted

            chain = [bytes(32)] * where["first_block"] + hashes
            tiers = client.lookup(ns, chain, counted=False, ask_node=True, **where).tiers
            return kvtier.Admission(True, (*tiers, kvtier.Tier.NVME).index(kvtier.Tier.NVME), forecast)

        def end(client: kvtier.Client, key: kvtier.LoadKey) -> None:
            self.open_loads.discard(key)
            real_end(client, key)

        patch.setattr(kvtier.Client, "admit_load", admit)
        patch.setattr(kvtier.Client, "end_load", end)

    def heal(self) -> None:
        """Let all further tasks succeed without a delay."""
        self.is_due: Callable[[Task], bool] = lambda _: True
        self.fails_fetch: Callable[[str], bool] = lambda _: False
        self.fails_save: Callable[[], bool] = lambda: False
        self.forecast: Callable[[], float] = lambda: 0

    def hold_loads(self, *requests: Request) -> None:
        """Keep the loads of these requests from finishing, or all loads if there are none."""
        names = {request.request_id for request in requests}
        self.is_due = lambda task: task.load is None or bool(names and task.load.request not in names)

    def release_loads(self) -> None:
        self.is_due = lambda _: True

    @property
    def tasks(self) -> list[Task]:
        return [task for pool in self._pools for task in pool.tasks]

    def advance(self) -> None:
        """Let one step's time pass."""
        self.steps += 1
        for pool in self._pools:
            pool.run_due()
        if self._bugs:
            raise self._bugs.pop()

    def _start_pool(self, threads: int, name: str, *_: Any) -> _Pool:
        self._pools.append(_Pool(self, threads, name))
        return self._pools[-1]

    def _log_failure(self, operation: str, cause: Exception | str) -> None:
        """The connector survives its own bugs by logging them. Here they fail the test."""
        self.warnings.append(operation)
        if not isinstance(cause, str | kvtier.KvtierError):
            self._bugs.append(cause)

    def start(
        self,
        node: Node,
        model: str = "dense",
        *,
        drafts: int = 0,
        checkpoint: int = 0,
        overlap: bool = True,
        second_connector: bool = False,
        settings: dict[str, Any] | None = None,
        worker: type = RunnerWorker,
        **options: Any,
    ) -> SteppedEngine:
        """Start an engine with one of MODELS. settings are the connector's, and options are vLLM's."""
        transfer = transfer_config(node.socket, **{"load_mode": "copy", "staging_bytes": 1 << 20} | (settings or {}))
        if second_connector:
            other = {"kv_connector": "SecondConnector", "kv_connector_module_path": "engine_vllm_runner"}
            transfer = transfer | {
                "kv_connector": "MultiConnector",
                "kv_connector_module_path": None,
                "kv_connector_extra_config": {"connectors": [transfer, other | {"kv_role": "kv_both"}]},
            }
        defaults = {
            "kv_transfer_config": transfer,
            "num_gpu_blocks_override": 300,
            "max_model_len": MAX_TOKENS,
            "max_num_batched_tokens": 512,
            "tensor_parallel_size": 2 if model in ("indexer", "kimi") else 1,
            "decode_context_parallel_size": 2 if model == "kimi" else 1,
        }

        layers = MODELS[model]
        if drafts:
            # vLLM gives all groups the same number of layers, so the recurrent ones double with the attention layers.
            layers = [*layers, dataclasses.replace(layers[0], is_draft=True), *[STATE] * layers.count(STATE)]
            draft_model = str(self._checkpoints / "draft")
            defaults["speculative_config"] = {"method": "eagle", "model": draft_model, "num_speculative_tokens": drafts}
        layers = [dataclasses.replace(layer, drafts=drafts, checkpoint=checkpoint) for layer in layers]

        engine = SteppedEngine(
            self,
            worker,
            str(self._checkpoints / "model"),
            node.socket,
            layers,
            overlap=overlap,
            kv_heads=1 if model == "kimi" else 0,
            engine=defaults | options,
        )
        self._cleanup.callback(engine.close)
        engine.step()  # registers the namespace
        return engine


_check_interface_once = functools.cache(functools.partial(compat.check_interface, required=compat.CONNECTOR))


def _inject(patch: pytest.MonkeyPatch, owner: type, method: str, fails: Callable[[Any], bool]) -> None:
    """Make a method fail as it does without a node, whenever `fails` is true of its first argument."""
    real = getattr(owner, method)

    def call(self: Any, subject: Any, *args: Any, **kwargs: Any) -> Any:
        if fails(subject):
            raise kvtier.UnavailableError("injected")
        return real(self, subject, *args, **kwargs)

    patch.setattr(owner, method, call)


def _children(connector: Any) -> list[Any]:
    """Return the connectors inside a MultiConnector, or else the connector itself. kvtier's is the first."""
    return connector._connectors if type(connector).__name__ == "MultiConnector" else [connector]


class SteppedEngine(SimulatedEngine):
    """An engine on a Rig. Its waits raise HangError, and its steps raise WrongPageError."""

    def __init__(self, rig: Rig, worker_class: type, *args: Any, **kwargs: Any) -> None:
        self.rig = rig
        self.worker_class = worker_class
        self.model_steps = 0  # that have computed a token
        self.peak_blocks = 0  # in use at once, since the last wipe
        self.cached_tokens: dict[str, Any] = {}  # by request, the PrefillStats from which vLLM reports usage
        self._withheld: list[Any] = []  # blocks that make the cache smaller
        super().__init__(*args, **kwargs)

    @property
    def connector_scheduler(self) -> Any:
        return _children(self.scheduler.connector)[0].scheduler

    @property
    def second_connector(self) -> Any:
        return _children(self.scheduler.connector)[1]

    @property
    def clients(self) -> list[kvtier.Client]:
        workers = [_children(worker.connector)[0].worker for worker in self.workers]
        return [side.link.client for side in (self.connector_scheduler, *workers)]

    @property
    def used_blocks(self) -> int:
        return self.pool.num_gpu_blocks - 1 - len(self._withheld) - self.pool.get_num_free_blocks()

    def send(
        self,
        prompt: Sequence[int],
        new: int = 1,
        *,
        sample: int = 0,
        stop: Sequence[int] = (),
        nan_from: int | None = None,
        params: Any = None,
        **fields: Any,
    ) -> Request:
        """Add a request for up to `new` tokens. Requests with the same prompt and `sample` get the same reply."""
        name = str(len(self.requests))
        extra = {"kv_transfer_params": params, usage.KEY: name}
        sampling = SamplingParams(max_tokens=new, stop_token_ids=list(stop), extra_args=extra)
        hasher = self.core.request_block_hasher
        request = self.requests[name] = Request(name, list(prompt), sampling, None, block_hasher=hasher, **fields)
        self.cached_tokens[name] = request.prefill_stats
        for worker in self.workers:
            worker.expect(name, sample, nan_from)
        self.core.add_request(request)
        return request

    def step(self, count: int = 1) -> None:
        for _ in range(count):
            self.rig.advance()
            if self._has_work():
                outputs, has_computed = self.core.step_fn()
                for batch in (outputs or {}).values():
                    self.params.update({output.request_id: output.kv_transfer_params for output in batch.outputs})
                self.core.post_step(has_computed)
                self.model_steps += has_computed
                self.peak_blocks = max(self.peak_blocks, self.used_blocks)

    def _has_work(self) -> bool:
        return bool(self.scheduler.has_requests() or self.core.batch_queue)

    def step_until(self, condition: Callable[[], object]) -> None:
        idle_steps = 0
        for _ in range(MAX_STEPS):
            if condition():
                return
            before = self.model_steps
            self.step()
            idle_steps = 0 if self.model_steps > before or self.rig.tasks else idle_steps + 1
            if idle_steps > HANG_STEPS:
                break
        raise HangError(self)

    def drain(self) -> None:
        """Step until the engine is idle, and check that no block has leaked."""
        self.step_until(lambda: not self._has_work() and not self.rig.tasks)
        deferred = {block.block_id for _, blocks in self.scheduler.deferred_frees for block in blocks}
        assert self.used_blocks == len(deferred), "blocks have leaked"

    def hits(self, *requests: Request) -> list[int | None]:
        """Finish all requests, and return the tokens that these had cached in their first step, if they had one."""
        self.drain()
        return [self.workers[0].hits.get(request.request_id) for request in requests]

    def usage(self, request: Request) -> int | None:
        """Return the cached tokens that the middleware would get for a request."""
        tokens: int | None = self.core.kvtier_usage(request.request_id)
        return tokens

    def wipe(self, blocks: int | None = None, fill: int = STALE_WORD) -> None:
        """Empty vLLM's own cache and overwrite its memory. It then has only that many blocks, or all."""
        self.drain()
        self.pool.free_blocks(self._withheld)
        self.pool.evict_blocks(set(range(self.pool.num_gpu_blocks)))  # a reset would make some engines' caches private
        surplus = 0 if blocks is None else max(self.pool.get_num_free_blocks() - blocks, 0)
        self._withheld = self.pool.get_new_blocks(surplus)
        self.peak_blocks = 0
        for worker in self.workers:
            worker.overwrite(fill)

    @contextlib.contextmanager
    def no_free_blocks(self) -> Iterator[None]:
        """Take away the blocks that are free now, so that vLLM refuses the next request."""
        blocks = self.pool.get_new_blocks(self.pool.get_num_free_blocks())
        yield
        self.pool.free_blocks(blocks)

    def store(self, *prompts: Sequence[int], blocks: int | None = None) -> None:
        """Leave the prompts on the node, but not in vLLM's cache, which then has that many blocks."""
        for prompt in prompts:
            self.send(prompt)
            self.drain()
        self.wipe(blocks)

    def move_to_disk(self, first: int = 0, wait: bool = True) -> None:
        """Evict the requests' blocks from `first` on from the node's RAM. Without wait, those in use stay there."""
        side = self.connector_scheduler
        hashes = set()
        for request in self.requests.values():
            chain = request.block_hashes
            leaves = partial.candidates(chain, first, len(chain), side._block_tokens, side._alignment)
            hashes.update(chain[first:], leaves.values())

        client, ns, blocks = side.link.client, side.link.namespace(), sorted(hashes)

        client.demote(ns, blocks)

        def is_done() -> bool:
            lookup = functools.partial(client.lookup, ns, blocks, mode=kvtier.Mode.SET, counted=False)
            return not any(kvtier.Tier.RAM in lookup(1 << part).tiers for part in range(len(ns.layout.parts)))

        if wait:
            eventually("the blocks to leave RAM", is_done)


def text(tokens: int, seed: object = 0) -> list[int]:
    return random.Random(str(seed)).choices(range(500), k=tokens)


def start_session_node(nodes: Nodes, **flags: str) -> Node:
    """Start a cluster of one node, which sessions need. It cannot lose an election, so a short timeout is safe."""
    return nodes(**CLUSTER | {"bootstrap": "true", "election_timeout": "100ms", "nvme": "0"} | flags)


def assert_session_is_complete(engine: SteppedEngine, request: Request, session: str) -> None:
    """Wait until a session lists the blocks of its only request. The last token is sampled, but never computed."""
    side = engine.connector_scheduler
    computed_blocks = (request.num_tokens - 1) // side._block_tokens

    def is_complete() -> bool:
        info = find_session(side.link.client, session)
        return info is not None and computed_blocks <= info.blocks <= len(request.block_hashes)

    eventually(f"{session} to have {computed_blocks} blocks", is_complete)


@functools.cache
def _freeze_imports() -> None:
    """Keep the garbage collector from scanning vLLM's and PyTorch's modules again and again."""
    gc.freeze()


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory, nodes: Nodes) -> Iterator[Rig]:
    """A Rig, whose engines are closed before the test's nodes."""
    checkpoints = tmp_path_factory.getbasetemp() / "stepped"
    for name, layers in (("model", 4), ("draft", 1)):
        if not (checkpoints / name).exists():
            shape = {"num_hidden_layers": layers, "max_position_embeddings": 8192}
            hf.LlamaConfig(architectures=["LlamaForCausalLM"], **shape).save_pretrained(checkpoints / name)
    _freeze_imports()
    with contextlib.ExitStack() as cleanup:
        yield Rig(monkeypatch, checkpoints, cleanup)
