"""The connector's interceptions of vLLM's scheduler, for which vLLM has no interface.

This module wraps two methods of the KV cache manager, frees a queued request's blocks, and uses the scheduler's queues
and private members. Its callers decide when. A changed parameter could make a wrapper miss loads without any error, so
the connector uses none of this, and caches nothing, unless `find_mismatches` finds nothing.

docs/design/engine-interfaces.md lists these and all other uses of vLLM's internals.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from vllm.v1.request import RequestStatus

from kvtier._integration.compat import find_missing
from kvtier.vllm import requirements

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks, KVCacheManager
    from vllm.v1.core.sched.scheduler import Scheduler as EngineScheduler
    from vllm.v1.request import Request


@dataclasses.dataclass
class Allocation:
    """The arguments of `allocate_slots` that the connector may change for a load, under vLLM's names."""

    new_computed_blocks: KVCacheBlocks  # of the hit in vLLM's own cache
    num_new_computed_tokens: int  # in those blocks
    num_external_computed_tokens: int  # that will be loaded after them
    reserved_blocks: int  # that must stay free for other requests


_ALLOCATION_FIELDS = tuple(field.name for field in dataclasses.fields(Allocation))
_IS_LOAD = "delay_cache_blocks"  # the argument of `allocate_slots` that is true only for a load

# The methods that this module wraps or calls, with the parameters that each must start with. It must require no others.
_MANAGER_METHODS = {"allocate_slots": ("request", "num_new_tokens"), "reset_prefix_cache": (), "free": ("request",)}
_SCHEDULER_METHODS = {
    "_handle_blocked_waiting_request": ("request",),
    "_unreserve_parked": ("request",),
    "_set_kv_fetch_stage": ("request", "stage"),
    "has_finished_requests": (),
}
_QUEUE_METHODS = {"remove_requests": ("requests",), "prepend_request": ("request",)}


# The check at startup.


def find_mismatches(manager_class: type, scheduler_class: type) -> list[str]:
    """Describe each way in which an engine differs from what this module expects. A plugin may replace either class."""
    if missing := find_missing(requirements.SCHEDULER_HOOKS):
        return missing

    from vllm.v1.core.sched.request_queue import RequestQueue
    from vllm.v1.core.sched.scheduler import Scheduler

    if not issubclass(scheduler_class, Scheduler):
        return [f"{scheduler_class.__name__} is not derived from vLLM's Scheduler"]

    expected: dict[type, Mapping[str, tuple[str, ...]]] = {
        manager_class: _MANAGER_METHODS,
        scheduler_class: _SCHEDULER_METHODS,
        RequestQueue: _QUEUE_METHODS,
    }
    mismatches = []
    for owner, methods in expected.items():
        for method, wanted in methods.items():
            if not hasattr(owner, method):  # find_missing has shown that this release does without it
                continue
            if not callable(getattr(owner, method)):
                return [f"{owner.__name__}.{method} is not a method"]
            signature = _signature(owner, method)
            if not _takes(signature, wanted):
                found = ", ".join(signature.parameters)
                mismatches.append(f"{owner.__name__}.{method} takes ({found}), want ({', '.join(wanted)})")

    parameters = _signature(manager_class, "allocate_slots").parameters
    lacking = [name for name in (_IS_LOAD, *_ALLOCATION_FIELDS) if name not in parameters]
    return mismatches + [f"{manager_class.__name__}.allocate_slots has no parameter {name}" for name in lacking]


def _signature(owner: type, method: str) -> inspect.Signature:
    """Return a method's signature without self. An override with **kwargs is taken to pass them on to its base."""
    for cls in owner.__mro__:
        if method in vars(cls):
            parameters = list(inspect.signature(getattr(cls, method)).parameters.values())[1:]
            if all(parameter.kind != parameter.VAR_KEYWORD for parameter in parameters):
                break
    return inspect.Signature(parameters)


def _takes(signature: inspect.Signature, names: tuple[str, ...]) -> bool:
    """Return whether a call with only these positional arguments is valid, and passes them under these names."""
    try:
        return tuple(signature.bind(*names).arguments) == names
    except TypeError:
        return False


# Wrappers of the KV cache manager's methods.


def intercept_resets(manager: KVCacheManager, prepare: Callable[[], bool]) -> None:
    """Call `prepare` before each reset of vLLM's prefix cache. If it returns False, the reset fails.

    A weight update preempts the running requests, and fails if any block is still referenced. vLLM tells the connector
    only afterwards.
    """
    reset_prefix_cache = manager.reset_prefix_cache

    @functools.wraps(reset_prefix_cache)
    def reset(*args: Any, **kwargs: Any) -> Any:
        may_reset = prepare()
        return reset_prefix_cache(*args, **kwargs) if may_reset else False

    manager.reset_prefix_cache = reset


def intercept_allocations(
    manager: KVCacheManager,
    prepare_load: Callable[[Request, Allocation], None],
    on_allocated: Callable[[Request], None],
    on_refused: Callable[[Request, bool], None],
) -> None:
    """Observe vLLM's allocations. It tells a connector of no refusal, and of some allocations only steps later.

    Args:
        prepare_load: May change the allocation for a load of any connector, before vLLM makes it.
        on_allocated: Gets each request that has received its blocks.
        on_refused: Gets each request that has not, and whether they were for a load.
    """
    allocate_slots = manager.allocate_slots
    _, _, *optional = _signature(type(manager), "allocate_slots").parameters.values()
    defaults = {parameter.name: parameter.default for parameter in optional}

    @functools.wraps(allocate_slots)
    def allocate(request: Request, num_new_tokens: int, *args: Any, **kwargs: Any) -> KVCacheBlocks | None:
        if args:  # vLLM passes these by name, but a scheduler of another class need not
            kwargs.update(zip(defaults, args, strict=False))

        is_load = kwargs.get(_IS_LOAD, False)
        if is_load:
            allocation = Allocation(*(kwargs.get(name, defaults[name]) for name in _ALLOCATION_FIELDS))
            prepare_load(request, allocation)
            kwargs.update(vars(allocation))

        blocks = allocate_slots(request, num_new_tokens, **kwargs)
        if blocks is None:
            on_refused(request, is_load)
        else:
            on_allocated(request)
        return blocks

    manager.allocate_slots = allocate


# The scheduler's queues.


def undo_load(manager: KVCacheManager, scheduler: EngineScheduler | None, request: Request) -> None:
    """Free the blocks of a request whose load has finished, and queue it again if the scheduler is known."""
    # This comes first, because vLLM adds a request's computed blocks to its prefix cache in the calls below.
    request.num_computed_tokens = 0
    manager.free(request)
    if scheduler is not None:
        _requeue(scheduler, request)


def _requeue(scheduler: EngineScheduler, request: Request) -> None:
    """Move a request whose load has finished, and whose blocks have been freed, to the ordinary waiting queue.

    vLLM has no call for that, because it preempts only running requests.
    """
    scheduler._handle_blocked_waiting_request(request)  # takes note of the load's end, unless vLLM has done so

    # Release the blocks that vLLM has reserved for the rest of the prompt. Since 0.34, it keeps them in two places.
    scheduler._inflight_prefills.discard(request)
    if hasattr(scheduler, "_unreserve_parked"):
        scheduler._unreserve_parked(request)
    scheduler._set_kv_fetch_stage(request, None)  # it no longer counts towards --max-num-inflight-kv-loads

    if request in scheduler.kv_holding_waiting:
        scheduler.kv_holding_waiting.remove_requests([request])
        scheduler.waiting.prepend_request(request)


def awaits_others(scheduler: EngineScheduler, refused: Request) -> bool:
    """Return whether something outside this connector holds blocks, and will release them by itself."""
    # Another connector is saving blocks, or sending those of a finished request.
    connectors = scheduler.connector
    if connectors.has_pending_push_work() or connectors.has_pending_block_frees() or scheduler.has_finished_requests():
        return True

    # Another connector is loading. Only when that has ended does it show whether its request can run.
    for request in scheduler.kv_holding_waiting:
        has_arrived = request.request_id in scheduler.finished_recving_kv_req_ids
        if request.status == RequestStatus.WAITING_FOR_REMOTE_KVS and not has_arrived:
            return True

    # vLLM tries the queued requests that hold blocks first, and in order. So it has skipped each one that precedes
    # the refused request, because that waits for something else, such as an encoder. It will run afterwards.
    for request in scheduler.kv_holding_waiting:
        if request is refused:
            break
        if request.status != RequestStatus.WAITING_FOR_STREAMING_REQ:  # its client may never continue
            return True
    return False
