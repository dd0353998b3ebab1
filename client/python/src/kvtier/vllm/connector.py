"""A vLLM KV connector that loads cached prefixes instead of prefilling them.

    vllm serve MODEL --kv-transfer-config '{"kv_connector": "KvtierConnector",
      "kv_connector_module_path": "kvtier.vllm", "kv_role": "kv_both", "kv_load_failure_policy": "recompute"}'

Loads are asynchronous: one request waits for its pages while others run. A block is saved after the
step that fills it and before vLLM overwrites it, so preemption and reuse are safe. A node that is
down or slow causes a miss. Pages that fail to load are reported to vLLM for recomputation, which
requires kv_load_failure_policy "recompute".
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, TypeVar

import blake3
from vllm.config import get_current_vllm_config_or_none
from vllm.distributed.kv_transfer.kv_connector.v1 import base

from kvtier._integration.compat import VLLM_CONNECTOR, check_engine
from kvtier.client import Client
from kvtier.errors import IncompatibleError, KvtierError
from kvtier.vllm.config import SUPPORTED_VERSIONS, Settings, kv_cache_groups, layout
from kvtier.vllm.events import Announcer, GroupInfo
from kvtier.vllm.salts import HashSalts
from kvtier.vllm.scheduler import LoadJob, SaveJob, SaveResults, Scheduler, merge_results
from kvtier.vllm.worker import Worker

log = logging.getLogger("kvtier")

F = TypeVar("F", bound=Callable[..., Any])


def _errors_as_miss(fallback: Callable[[], Any] = lambda: None) -> Callable[[F], F]:
    """Make a method log errors and return fallback(), because an exception would crash the engine."""

    def guard(method: F) -> F:
        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return method(*args, **kwargs)
            except Exception as e:
                (log.debug if isinstance(e, KvtierError) else log.exception)("%s: %s", method.__name__, e)
                return fallback()

        return call  # type: ignore[return-value]

    return guard


# check_interface reports it if missing.
_WorkerMetadata = getattr(base, "KVConnectorWorkerMetadata", object)


@dataclass
class KvtierMetadata(base.KVConnectorMetadata):  # type: ignore[misc]
    """The scheduler's instructions to the workers for one step."""

    loads: list[LoadJob] = field(default_factory=list)
    saves: list[SaveJob] = field(default_factory=list)
    written: set[int] | None = None  # blocks that this step may overwrite; None means any


@dataclass
class KvtierWorkerMetadata(_WorkerMetadata):  # type: ignore[misc, valid-type]
    """The workers' report to the scheduler after a step."""

    save_results: SaveResults = field(default_factory=dict)

    def aggregate(self, other: KvtierWorkerMetadata) -> KvtierWorkerMetadata:
        return KvtierWorkerMetadata(merge_results(self.save_results, other.save_results))


class KvtierConnector(base.KVConnectorBase_V1, base.SupportsHMA):  # type: ignore[misc]
    """Implements KVConnectorBase_V1. vLLM creates one instance in the scheduler and one per worker."""

    def __new__(cls, *_: Any, **__: Any) -> KvtierConnector:
        check_interface(cls)
        instance: KvtierConnector = super().__new__(cls)
        return instance

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config=vllm_config, role=role, kv_cache_config=kv_cache_config)
        transfer = vllm_config.kv_transfer_config
        _check_policy(transfer)
        settings = Settings.from_config(vllm_config)
        groups = kv_cache_groups(vllm_config, kv_cache_config)
        namespace_layout = layout(vllm_config, kv_cache_config)
        ranks = vllm_config.parallel_config.tensor_parallel_size
        # With microbatching, a layer is complete only at the end of the step.
        parallel = vllm_config.parallel_config
        self._microbatched = any(getattr(parallel, name, False) for name in ("use_ubatching", "enable_dbo"))
        self._scheduler: Scheduler | None = None
        self._worker: Worker | None = None
        if role is base.KVConnectorRole.SCHEDULER:
            client = _connect(settings, transfer.engine_id, (), 4096)
            salts = HashSalts.from_config(vllm_config)
            self._scheduler = Scheduler(
                client, namespace_layout, settings.salt, len(groups), settings.fetch_timeout, ranks, salts
            )
            if getattr(vllm_config.kv_events_config, "enable_kv_cache_events", False):
                kinds = [GroupInfo.from_spec(group.kv_cache_spec) for group in kv_cache_config.kv_cache_groups]
                self._scheduler.announcer = Announcer(
                    client, self._scheduler.namespace, kinds, namespace_layout.block_tokens
                )
        else:
            rank = _rank() if ranks > 1 else 0
            client = _connect(settings, transfer.engine_id, (rank,) if ranks > 1 else (), settings.staging_bytes)
            self._worker = Worker(client, namespace_layout, settings.salt, groups, rank, ranks)

        log.info(
            "kvtier connector: model %s, %d tokens per block, attached: %s",
            namespace_layout.model,
            namespace_layout.block_tokens,
            client.attached,
        )

    @property
    def requires_kv_delivery(self) -> bool:
        """False: this is a best-effort cache, and a dropped save only causes a miss."""
        return False

    # Scheduler side.

    def _scheduler_side(self) -> Scheduler:
        assert self._scheduler is not None
        return self._scheduler

    @_errors_as_miss()
    def on_new_request(self, request: Any) -> None:
        self._scheduler_side().on_new_request(request)

    @_errors_as_miss(lambda: (0, False))
    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        tokens = self._scheduler_side().match_tokens(request, num_computed_tokens)
        return tokens, bool(tokens)

    @_errors_as_miss()
    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        self._scheduler_side().on_allocated(request, blocks, num_external_tokens)

    @_errors_as_miss(KvtierMetadata)
    def build_connector_meta(self, scheduler_output: Any) -> KvtierMetadata:
        loads, saves = self._scheduler_side().build_jobs(scheduler_output)
        return KvtierMetadata(loads, saves, self._scheduler_side().written(scheduler_output, loads))

    @_errors_as_miss()
    def update_connector_output(self, connector_output: Any) -> None:
        self._scheduler_side().on_loads_finished(set(connector_output.finished_recving or ()))
        meta = getattr(connector_output, "kv_connector_worker_meta", None)
        if isinstance(meta, KvtierWorkerMetadata):
            self._scheduler_side().on_save_results(meta.save_results)

    @_errors_as_miss(bool)
    def has_pending_push_work(self) -> bool:
        """Keep an idle engine stepping until save results and events are collected."""
        return self._scheduler_side().pending()

    @_errors_as_miss(bool)
    def reset_cache(self) -> bool:
        """Hide all previously stored blocks from this engine, as needed after a weight update."""
        return self._scheduler_side().reset()

    @_errors_as_miss(tuple)
    def take_events(self) -> Iterable[Any]:
        announcer = self._scheduler_side().announcer
        return announcer.take() if announcer is not None else ()

    @_errors_as_miss(lambda: (False, None))
    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        self._scheduler_side().finished(request)
        return False, None

    @_errors_as_miss(lambda: (False, None))
    def request_finished_all_groups(
        self, request: Any, block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        self._scheduler_side().finished(request)
        return False, None

    # Worker side.

    def _worker_side(self) -> Worker:
        assert self._worker is not None
        return self._worker

    def _meta(self) -> KvtierMetadata:
        meta = self._get_connector_metadata()
        assert isinstance(meta, KvtierMetadata)
        return meta

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        self._worker_side().register(kv_caches)

    def handle_preemptions(self, kv_connector_metadata: Any) -> None:
        """Wait for pending copies of the blocks that this step will overwrite.

        Errors deliberately propagate: continuing could store a page that changed during its copy.
        """
        assert isinstance(kv_connector_metadata, KvtierMetadata)
        self._worker_side().wait_until_writable(kv_connector_metadata.written)

    @_errors_as_miss()
    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        self._worker_side().load(self._meta().loads)

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Do nothing: a request is scheduled only after its load has finished."""

    @_errors_as_miss()
    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        if not self._microbatched:
            self._worker_side().on_layer_computed(layer_name, self._meta().saves)

    @_errors_as_miss()
    def wait_for_save(self) -> None:
        self._worker_side().save(self._meta().saves)

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        ended, failed = self._worker_side().take_finished_loads()
        return base.KVConnectorTransferResults(finished_recving=ended, failed_recving=failed)

    @_errors_as_miss()
    def build_connector_worker_meta(self) -> KvtierWorkerMetadata | None:
        ended = self._worker_side().take_results()
        return KvtierWorkerMetadata(ended) if ended else None

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._worker_side().load_errors()

    @_errors_as_miss()
    def shutdown(self) -> None:
        for side in (self._scheduler, self._worker):
            if side is not None:
                side.close()


def _check_policy(transfer: Any) -> None:
    """Require the recompute policy, also on an enclosing MultiConnector (visible only to workers)."""
    outer = getattr(get_current_vllm_config_or_none(), "kv_transfer_config", None)
    if {getattr(config, "kv_load_failure_policy", "recompute") for config in (transfer, outer)} != {"recompute"}:
        raise IncompatibleError(
            'set "kv_load_failure_policy": "recompute", also on any enclosing connector: with '
            '"fail", a lost page fails the request'
        )


def _connect(settings: Settings, engine: str, ranks: tuple[int, ...], staging_bytes: int) -> Client:
    """Connect as a member of the engine's group, whose secret derives from the random engine ID."""
    import vllm

    return Client(
        settings.socket,
        token=settings.token,
        engine="vllm",
        engine_version=vllm.__version__[:64],
        group=engine[:64],
        group_secret=blake3.blake3(b"kvtier vllm group " + engine.encode()).digest(),
        ranks=ranks,
        staging_bytes=staging_bytes,
        stall_timeout=settings.stall_timeout,
        prefill_rate=settings.prefill_rate,
        cluster_tls=settings.cluster_tls,
    )


def _rank() -> int:
    from vllm.distributed.parallel_state import get_tensor_model_parallel_rank

    return int(get_tensor_model_parallel_rank())


def check_interface(connector: type) -> None:
    """Raise IncompatibleError if the installed vLLM's interface does not match the connector."""
    check_engine(connector, VLLM_CONNECTOR, SUPPORTED_VERSIONS)
