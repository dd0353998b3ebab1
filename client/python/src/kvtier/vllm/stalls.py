"""Ends the stalls that loads can cause in vLLM's scheduler.

vLLM gives a load its blocks before the request runs, and reserves those that the rest of the prompt will need. That
estimate can be too low: the load may fail, or the first step may need copies of recurrent states or a longer window.
vLLM stops at the first queued request that does not fit, and it preempts only running requests. So requests that
have only loaded can block each other for good.

There is one rule. **If vLLM refuses a request its blocks while nothing runs and nothing will free any, the connector
gives up one hit.** It undoes one of its own finished loads. If none is left, it reports a miss for the refused request.

A request loads only a few times, so repeating the rule ends in a state that vLLM could have reached without kvtier.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvtier._integration.logs import log_failure
from kvtier.vllm import engine_hooks
from kvtier.vllm.metrics import Metrics

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.request import Request

# A step that is still in flight can free blocks. vLLM has at most one per pipeline stage, and one more.
STALL_STEPS = 16


class StallBreaker:
    """Watches vLLM's allocations, and applies the rule. Used only on the scheduler thread."""

    def __init__(self, manager: KVCacheManager, core: EngineCore | None, metrics: Metrics) -> None:
        """core is None if vLLM has not loaded kvtier's plugin.

        The rule then sees neither vLLM's queues nor other connectors. It is still safe, but may give up a hit early.
        """
        self._manager = manager
        self._core = core and weakref.proxy(core)
        self._metrics = metrics

        # The requests whose latest allocation was for a load of this connector, which every worker has finished,
        # oldest first. Nothing reads or writes such blocks for the request, so only these may be undone. Any later
        # allocation removes a request: it then runs, or its blocks belong to a new load, perhaps another connector's.
        self._loaded: dict[str, Request] = {}

        self._refused: Request | None = None  # at which vLLM has stopped, in the step that it is scheduling
        self._refused_a_load = False  # that allocation was for a load, and not for computing
        self._must_miss: Request | None = None  # for one step only, so that it keeps its hit if a miss does not help
        self._stalled_steps = 0  # consecutive ones

    def on_allocated(self, request: Request) -> None:
        self._loaded.pop(request.request_id, None)
        if self.must_miss(request):
            self._report(f"request {request.request_id} computes its prompt instead of loading it")

    def on_refused(self, request: Request, is_load: bool) -> None:
        self._refused = request
        self._refused_a_load = is_load

    def on_load_finished(self, request: Request) -> None:
        """Record that all workers have ended a load, whether or not it has succeeded."""
        if not request.is_finished():
            self._loaded[request.request_id] = request

    def on_request_finished(self, request: Request) -> None:
        self._loaded.pop(request.request_id, None)

    def must_miss(self, request: Request) -> bool:
        return request is self._must_miss

    def end_step(self, is_busy: bool) -> None:
        """Apply the rule after vLLM has scheduled a step. is_busy: it computes, or this connector has a transfer."""
        refused = self._refused
        self._refused = None
        self._must_miss = None

        # vLLM does not try to allocate during a pause, or for a request that waits for a lookup, a grammar or an
        # encoder. Such waits therefore cause no refusal.
        if refused is None or is_busy or (self._core and engine_hooks.awaits_others(self._core.scheduler, refused)):
            self._stalled_steps = 0
            return

        self._stalled_steps += 1
        if self._stalled_steps < STALL_STEPS:
            return

        self._stalled_steps = 0
        if self._loaded:
            self._undo(self._choose_load())
        elif self._refused_a_load:
            self._must_miss = refused

    def _choose_load(self) -> Request:
        """Return the request whose load is to be undone."""
        newest_first = list(reversed(self._loaded.values()))

        # A failed load has no hit to lose, but it still has a reservation and a place at the front of the queue.
        failed = [request for request in newest_first if not request.num_computed_tokens]

        # Pages that are read in place take none of vLLM's blocks, so undoing such a load is the least likely to help.
        copied = [request for request in newest_first if self._holds_engine_blocks(request)]
        return (failed or copied or newest_first)[0]

    def _holds_engine_blocks(self, request: Request) -> bool:
        tables: Sequence[Sequence[KVCacheBlock]] = self._manager.get_blocks(request.request_id).blocks
        first_virtual_id = self._manager.block_pool.num_gpu_blocks
        return any(not block.is_null and block.block_id < first_virtual_id for table in tables for block in table)

    def _undo(self, request: Request) -> None:
        """Make a loaded request an ordinary queued one. vLLM then asks for its hit again, and it may load again."""
        del self._loaded[request.request_id]
        engine_hooks.undo_load(self._manager, self._core and self._core.scheduler, request)
        self._report(f"the load of request {request.request_id} is undone")

    def _report(self, action: str) -> None:
        self._metrics.add("stalls")
        log_failure(
            "admitting hits",
            f"the queued requests do not fit in vLLM's KV cache together, so {action}; if that is frequent, "
            "give vLLM a larger KV cache",
        )
