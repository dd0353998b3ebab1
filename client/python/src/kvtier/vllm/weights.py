"""Follows the weights of a running vLLM engine, so that a page's identity is that of the weights that computed it.

The tracker lives in the engine core's process, where the calls that can change weights alternate with
scheduling. Those calls only mark the weights as unknown, since they may be unmapped or half written.
The workers are asked just before the weights are next used. ADR 33 has the reasons.
"""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import blake3

from kvtier._integration.logs import log_failure
from kvtier._integration.unlisted import announce, revision_part
from kvtier.vllm import handover, identity, loaded, plugin, unlisted
from kvtier.vllm.salts import HashSalts

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.lora.request import LoRARequest
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.request import Request

    from kvtier.client import Client

log = logging.getLogger("kvtier")

# The worker methods that vLLM calls on its own and that write no weights. Any other may.
_READ_ONLY_CALLS = frozenset(
    (
        *("compute_weight_checksums", "flush_aux_output", "get_model_inspection", "has_incomplete_weight_update"),
        *("notify_kv_cache_ready", "set_kv_cache_reclaimable", "synchronize_device", "update_max_model_len"),
    )
)
_UPDATE_CALLS = {"start_weight_update": True, "start_draft_weight_update": True, "finish_weight_update": False}
_UNDIGESTED = b"startup"  # stands for the digest of the original weights, if there is none


class WeightTracker:
    """Gives each request the salt that identifies its weights. Used only on the scheduler thread.

    An adapter calls `identify` before a lookup and `prepare_step` before every step. They block while the
    workers digest, which happens only after a call that can change weights, or when an adapter is loaded.

    Attributes:
        revision: Identifies the weights and settings at startup, for the namespace.
        setting_digests: Describes those settings to the node; see Client.
        can_digest: Whether the tracker can tell that the weights are unchanged after a reset of the prefix cache.
    """

    def __init__(self, vllm_config: VllmConfig, *, is_only_cache: bool) -> None:
        """Identify the weights at startup. Call it while the engine core creates its scheduler.

        Args:
            is_only_cache: Whether the adapter keeps blocks nowhere but in kvtier. Any other cache may return
                older blocks after a reset, so an engine that has one stays private once its weights change.
        """
        core = plugin.engine_core(vllm_config)
        self._core: Any = core and weakref.proxy(core)
        self._salts = HashSalts.from_config(vllm_config)
        self._resets_clear_all = is_only_cache and core is not None and not _has_other_connectors(core.vllm_config)
        self._is_marked = False  # the weights may have changed since the last digest
        self._is_updating = False  # between start_weight_update and finish_weight_update
        self._adapters: dict[int, bytes] = {}  # digests by ID, of adapters that every worker has now
        self._settled: set[str] = set()  # IDs of requests that prepare_step has returned under _settled_inputs
        self._settled_inputs: Any = None
        self._client: Client | None = None  # see report_to

        # The workers check the files only after this has read them.
        self.revision = identity.content_revision(vllm_config)
        sources: list[loaded.Source] = self._call_workers(loaded.describe_source) if core is not None else []
        problem = self._startup_problem(sources)

        settings = unlisted.of_engine(vllm_config, [source.settings for source in sources])
        self.revision = "+".join(filter(None, (self.revision, revision_part(settings))))
        self.setting_digests = announce(settings)

        digest = None if problem or not _has_stable_parameters(vllm_config) else self._digest()
        self.can_digest = digest is not None
        if identity.loads_from_elsewhere(vllm_config) or any(source.has_other_files for source in sources):
            self.revision += f"+{digest.hex()[:32]}" if digest else ""
            problem = problem or ("" if digest else "neither local files, a revision nor a digest cover its weights")

        self._problem = problem
        if problem:
            log.error("this engine shares no pages with others, because %s", problem)
        elif digest is None:
            log.warning("the weights have no digest, so this engine will stop sharing pages at any reset or update")
        self._salts.start(None if problem else digest or _UNDIGESTED)
        if core is not None:
            self._watch(core)

    def _startup_problem(self, sources: Sequence[loaded.Source]) -> str:
        """Return why the checkpoint may not identify the weights, or ""."""
        if self._core is None:
            return "vLLM has not loaded kvtier's plugin: install the package with pip, and add it to VLLM_PLUGINS"
        if not sources:
            return "its workers did not say what they have loaded"
        if problem := next((source.problem for source in sources if source.problem), ""):
            return problem
        is_consistent = len({source.files for source in sources}) == 1
        return "" if is_consistent else "its workers do not see the same checkpoint: copy it to all of their machines"

    def report_to(self, client: Client) -> None:
        """Tell the node, now and after each change, whether the hashes are salted and why the engine is private."""
        self._client = client
        if self.base_salt:
            self._report()

    def _report(self) -> None:
        if self._client is not None:
            self._client.declare_private_hashes(self._private_reason())

    def _private_reason(self) -> str:
        """Return why the engine shares no pages, with the fix, or "" if it does."""
        if not self.is_private:
            return ""
        if self._problem:
            return self._problem
        if not self.can_digest:
            return "its weights have no digest, and a reset or an update may have changed them: restart the engine"
        if not self._resets_clear_all:
            return "its weights may have changed, and another of its caches may have older blocks: restart the engine"
        return "its weights may have changed, and its own cache may have older blocks: reset its prefix cache"

    # Calls that can change weights.

    def _watch(self, core: EngineCore) -> None:
        """Observe the engine core's public methods, which the HTTP server and the Python API both call."""
        for name in ("resume_scheduler", "wake_up", "set_weight_version"):
            _observe(core, name, before=self.mark)
        _observe(core, "reset_prefix_cache", before=self.mark, after=self._on_prefix_reset)
        _observe(core, "reset_encoder_cache", before=self.mark, after=self._on_encoder_reset)
        _observe(core, "collective_rpc", before=self._before_rpc, after=self._after_rpc)
        for name in ("add_lora", "remove_lora"):  # a load can also evict
            _observe(core, name, before=lambda *_, **__: self._adapters.clear())

    def mark(self, *_: Any, **__: Any) -> None:
        """Note that the weights may have changed."""
        self._is_marked = True
        self._adapters.clear()

    def _on_prefix_reset(self, succeeded: bool, *_: Any, **__: Any) -> None:
        if succeeded and self._resets_clear_all:
            self._salts.clear_blocks()

    def _on_encoder_reset(self, *_: Any, **__: Any) -> None:
        self._salts.clear_embeddings()

    def _before_rpc(self, method: Any, *_: Any, **__: Any) -> None:
        if not (isinstance(method, str) and method in _READ_ONLY_CALLS):
            self.mark()

    def _after_rpc(self, result: Any, method: Any, *_: Any, **__: Any) -> None:
        if isinstance(method, str):
            self._is_updating = _UPDATE_CALLS.get(method, self._is_updating)

    # Salts.

    @property
    def base_salt(self) -> bytes:
        """The salt of text requests without an adapter, as of the last digest. Empty for the original weights."""
        return self._salts.base

    @property
    def is_private(self) -> bool:
        """Whether the engine shares no pages."""
        return self._salts.is_private

    def is_shared(self, salt: bytes) -> bool:
        """Return whether a current result of `salt` names the weights, instead of being private."""
        return self._salts.is_shared(salt)

    def is_identified(self, request: Request) -> bool:
        """Return whether `salt` is up to date for a request that is not running."""
        lora = request.lora_request
        knows_adapter = lora is None or lora.lora_int_id in self._adapters
        return not self._is_marked and knows_adapter

    def identify(self, request: Request) -> None:
        """Bring `salt` up to date for a request that vLLM is about to admit."""
        self._verify()

        # An evicted adapter is expected to return unchanged. Loading it here would make the adapters of
        # waiting requests evict each other in every step.
        lora = request.lora_request
        if self._core is not None and not self.is_identified(request) and not self._salts.has_seen(lora):
            # Use the running requests' adapters first, so that the load evicts none of them. vLLM would
            # read such an adapter's files again, and stop if they are gone.
            running = (other.lora_request for other in self._core.scheduler.running)
            in_use = {other.lora_int_id: other for other in running if other is not None}
            self._load_adapters([*in_use.values(), lora])

    def prepare_step(self, output: SchedulerOutput) -> list[Request]:
        """Bring `salt` up to date for the requests of a SchedulerOutput.

        Returns:
            The requests that begin to run, or whose salt may have changed since they were last returned.
        """
        # A request with streamed input is scheduled as new again, and may then have further media.
        self._settled.difference_update(output.finished_req_ids, (new.req_id for new in output.scheduled_new_reqs))
        if not output.num_scheduled_tokens or self._core is None:
            return []
        self._verify()
        requests = [self._core.scheduler.requests[request_id] for request_id in output.num_scheduled_tokens]

        # Load the adapters now, so that no worker loads one unobserved during the step.
        loras = [request.lora_request for request in requests if request.lora_request is not None]
        by_id = {lora.lora_int_id: lora for lora in loras}
        if not by_id.keys() <= self._adapters.keys():
            self._load_adapters(list(by_id.values()))

        # That does not prevent load_inplace, which reads the files in every step.
        for lora in loras:
            if lora.load_inplace:
                self._adapters.pop(lora.lora_int_id, None)

        # Recording one request can make the salts of others private, if they use the same entries of vLLM's caches.
        changed = self._settle(requests)
        if self._salt_inputs() != self._settled_inputs:
            changed = self._settle(requests)
        return changed

    def _salt_inputs(self) -> Any:
        """Return all that a salt depends on besides its request."""
        return self._salts.version, dict(self._adapters)

    def _settle(self, requests: Sequence[Request]) -> list[Request]:
        """Record which weights compute the requests' blocks, saved or not. Returns those that needed it."""
        if (inputs := self._salt_inputs()) != self._settled_inputs:
            self._settled_inputs = inputs
            self._settled.clear()

        unsettled = [request for request in requests if request.request_id not in self._settled]
        for request in unsettled:
            lora = request.lora_request
            self._salts.for_request(request, lora and self._adapters.get(lora.lora_int_id))
            self._settled.add(request.request_id)
        return unsettled

    def unsettle(self) -> None:
        """Make `prepare_step` return each running request once more."""
        self._settled.clear()

    def salt(self, request: Request) -> bytes | None:
        """Return the salt of a request's block hashes, or None if it must bypass the cache. Never blocks."""
        lora = request.lora_request
        if lora is None or lora.load_inplace:
            return self._salts.for_request(request, None)
        return self._salts.for_request(request, self._adapters.get(lora.lora_int_id) or self._salts.last_digest(lora))

    # Workers.

    def _verify(self) -> None:
        """Digest the weights if they are marked."""
        if not self._is_marked:
            return

        # Once the engine's cache is mixed, no digest can change the outcome until it is reset.
        is_readable = self.can_digest and not self._is_updating and not self._core.model_executor.is_sleeping
        previous_salt = self.base_salt
        self._salts.set_weights(self._digest() if is_readable and self._salts.can_share else None)
        self._is_marked = False
        if self.base_salt != previous_salt:
            self._report()

    def _digest(self) -> bytes | None:
        digests = self._call_workers(loaded.digest_weights)
        return blake3.blake3(b"".join(digests)).digest() if digests and all(digests) else None

    def _load_adapters(self, loras: Sequence[LoRARequest]) -> None:
        """Have the workers load adapters, and learn which ones they now have."""
        by_worker = self._call_workers(loaded.load_adapters, loras) or [{}]
        common = set(by_worker[0]).intersection(*by_worker)

        # Tensor-parallel ranks have equal digests, so the result does not depend on their number.
        self._adapters = {
            adapter_id: blake3.blake3(b"".join(dict.fromkeys(found[adapter_id] for found in by_worker))).digest()
            for adapter_id in common
        }

    def _call_workers(self, function: Callable[..., Any], *args: Any) -> list[Any]:
        """Return each rank's result, or none at all. It waits for the steps in flight, like any call to workers."""
        try:
            return list(self._core.model_executor.collective_rpc(function, args=args))
        except Exception as e:
            log_failure("asking the workers for their weights", e)
            return []


def _has_stable_parameters(vllm_config: VllmConfig) -> bool:
    """Return whether the workers' parameters hold all weights, in fixed places, so that a digest is meaningful."""
    parallel = vllm_config.parallel_config
    has_foreign_experts = parallel.data_parallel_size > 1 and vllm_config.model_config.is_moe
    layers_share_buffers = vllm_config.offload_config.prefetch.offload_group_size > 0
    return not (parallel.enable_eplb or has_foreign_experts or layers_share_buffers)


def _has_other_connectors(vllm_config: VllmConfig) -> bool:
    """Return whether an engine can load blocks or media embeddings through a connector other than kvtier's."""
    transfer = vllm_config.kv_transfer_config
    names = list(handover.connector_names(transfer.kv_connector, transfer.kv_connector_extra_config))
    return len(names) > 1 or vllm_config.ec_transfer_config is not None


def _observe(
    core: EngineCore, name: str, before: Callable[..., None], after: Callable[..., None] | None = None
) -> None:
    """Call before with a method's arguments, and after with its result and arguments. Only this core is affected."""
    method = getattr(core, name)

    @functools.wraps(method)
    def observed(*args: Any, **kwargs: Any) -> Any:
        before(*args, **kwargs)
        result = method(*args, **kwargs)
        if after is not None:
            after(result, *args, **kwargs)
        return result

    setattr(core, name, observed)
