"""Notices when a running SGLang changes its weights, whether or not the update has a weight_version.

An update counts from before its first write, because one that fails may leave the weights changed.
All ranks of a tensor-parallel group count the same updates. The state is process-wide, like the weights.

A plugin may also write the weights directly. So each rank digests them at startup, and again whenever
SGLang flushes its cache, resumes its memory or continues after a pause. One rank's weights affect the
pages of all, so it counts such a change in the store that the ranks share. A collective would not do:
pipeline stages and data-parallel groups flush at different times.

After an update, SGLang's own cache may hold pages of the old weights, so nothing is cached until it is
known to have been empty: at a flush, or because nothing has run or been loaded since the last one.
"""

from __future__ import annotations

import logging
import os
import weakref
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import torch

from kvtier._integration.weights import loads_other_files, model_tensors, tensor_digest
from kvtier.client import Client
from kvtier.errors import UnavailableError
from kvtier.sglang import callers
from kvtier.sglang.hooks import observe

log = logging.getLogger("kvtier")

_MANAGER = "managers.scheduler_components.weight_updater"
_UPDATER = "model_executor.model_runner_components.weight_updater.WeightUpdater"
_CHANGES_KEY = "kvtier/changes"
_RANK_TIMEOUT = timedelta(seconds=120)  # for the other ranks to digest their weights at startup


@dataclass
class _State:
    observed: int = 0  # updates that the hooks have seen
    flushed_at: int | None = 0  # SGLang's own cache has only pages of the weights after this many updates
    empty_at_step: int | None = None  # SGLang's step at its last flush; None once pages may have been loaded
    is_open: bool = False  # between begin_weight_update and end_weight_update, when a peer may write by RDMA

    scheduler: Any = None
    digest: bytes | None = None  # of the weights that computed SGLang's own cache, if known
    digested_at: int = 0  # updates before that digest
    store: Any = field(default_factory=torch.distributed.HashStore)  # replaced if there are other ranks
    changes: int | None = None  # the count in the store, once read
    is_polling: bool = False  # the count may have changed since startup
    private_reason: str = ""  # the first one for which this rank has stopped sharing


_state = _State()
_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def watch() -> None:
    """Start counting updates. Raises IncompatibleError if SGLang does not allow that."""
    # SGLang enters this for every load: from disk, tensors, a process group, IPC or a platform's transport.
    observe(f"{_MANAGER}.SchedulerWeightUpdaterManager._observe_weight_load", _on_update)
    observe(f"{_UPDATER}.begin_weight_update", _on_begin)
    observe(f"{_UPDATER}.end_weight_update", _on_end, after=True)
    observe(f"{_MANAGER}._import_static_state", _on_resume)
    observe("model_executor.weight_checker.WeightChecker._reset_tensors", _on_update)
    observe(f"{_MANAGER}.SchedulerWeightUpdaterManager.resume_memory_occupation", _on_continue, after=True)
    observe("managers.scheduler_components.pause_state.PauseState.resume", _on_continue, after=True)

    if _state.scheduler is not None:  # the adapter was detached, and may have missed a flush
        _on_continue()
        return
    if torch.distributed.is_initialized() and torch.distributed.get_world_size() > 1:
        _state.store = torch.distributed.distributed_c10d._get_default_store()
    _state.scheduler = callers.scheduler()
    if _state.scheduler is None:
        log.warning("kvtier: cannot find SGLang's weights: announce changes outside its API with a new weight_version")
    elif _are_readable():
        _state.digest = _digest()


def watch_flush_requests() -> None:
    """Compare the weights at a flush that does not reach the adapter, as with a decode engine's offloading."""
    observe("managers.scheduler_components.flush_wrapper.SchedulerFlushWrapper.handle", _on_continue)


def scheduler() -> Any:
    """Return the scheduler whose weights are watched, or None outside an engine."""
    return _state.scheduler


def has_other_files() -> bool:
    """Return whether the model or a draft has loaded files that a sample of its checkpoint does not cover."""
    try:
        return _state.scheduler is not None and any(map(loads_other_files, _models()))
    except Exception:  # `_digest` has reported it
        return False


def loaded_digests() -> list[str]:
    """Return the digest of each rank's weights at startup. If one is missing, the engine stops sharing."""
    if _state.digest is None or callers.is_attaching_at_runtime():
        return []
    distributed = torch.distributed
    rank, ranks = (distributed.get_rank(), distributed.get_world_size()) if distributed.is_initialized() else (0, 1)
    names = [f"kvtier/loaded/{number}" for number in range(ranks)]
    try:
        _state.store.compare_set(names[rank], "", _state.digest.hex())
        _state.store.wait(names, _RANK_TIMEOUT)
        return [bytes(digest).decode() for digest in _state.store.multi_get(names)]
    except RuntimeError as e:
        stop_sharing(f"not every rank has identified its weights ({e})")
        return []


def stop_sharing(reason: str) -> None:
    """Make all ranks ignore the pages stored so far, and keep further ones to this engine."""
    log.warning("kvtier: %s, so this engine shares no pages until it restarts", reason)
    _state.store.add(_CHANGES_KEY, 1)
    _state.is_polling = True
    _state.private_reason = _state.private_reason or reason
    _report(1)


def report_updates_to(client: Client) -> None:
    """Make client declare its hashes private once the weights have changed."""
    _clients.add(client)
    if _state.private_reason:
        _report(1)


def _report(count: int) -> None:
    if count:
        reason = _state.private_reason or "the weights of a rank have changed"
        for client in _clients:
            client.declare_private_hashes(f"{reason}: restart the engine")


def update_count() -> int:
    """Return the number of updates so far.

    Raises:
        UnavailableError: SGLang's cache may hold pages of other weights.
    """
    _renew_flush()
    _state.empty_at_step = None  # set before the count is read, because an update may begin on another thread
    if _state.is_open:
        _state.flushed_at = None  # a request is running on unfinished weights
    changes = _state.changes
    if changes is None or _state.is_polling:
        changes = _state.changes = int(_state.store.add(_CHANGES_KEY, 0))
    count = _count()
    _report(count + changes)
    if count != _state.flushed_at:
        raise UnavailableError("SGLang has not flushed its cache since its weights were updated: call /flush_cache")
    return count + changes


def record_flush() -> None:
    """Note that SGLang's own cache is empty."""
    _compare_weights()
    _state.flushed_at = _count()
    _state.empty_at_step = _step()
    _report(_state.flushed_at)


def _step() -> int | None:
    """Return the number of batches that SGLang has launched, or None if its cache may fill without that rising.

    SGLang does not tell an adapter of each request. A decode engine caches the KV that it receives from a
    prefill engine, without a batch or a lookup.
    """
    from sglang.srt.runtime_context import get_disagg

    if _state.scheduler is None or get_disagg().disaggregation_mode == "decode":
        return None
    return int(getattr(_state.scheduler, "forward_ct", 0))


def _is_empty() -> bool:
    """Return whether SGLang is known to have computed, received and looked up nothing since its last flush."""
    return _state.empty_at_step is not None and _state.empty_at_step == _step()


def _renew_flush() -> None:
    """Let the last flush cover the updates so far, if SGLang's cache is still empty."""
    if _is_empty():
        count = _count()
        if _is_empty():  # on a storage thread, a step and an update may have come before the count
            _state.flushed_at = count


def _on_continue(*_: Any, **__: Any) -> None:
    # A rank that has not been flushed waits for a flush only if it knows of the change.
    all_ranks_know = _count() != _state.digested_at or isinstance(_state.store, torch.distributed.HashStore)
    if _compare_weights() and not (all_ranks_know and _is_empty()):
        # Other ranks go on saving what they computed earlier, so the next flush must count again.
        _state.flushed_at = _state.digest = _state.empty_at_step = None
    _renew_flush()


def _compare_weights() -> bool:
    """Digest the weights if they can be read. Counts a change, and returns whether there was one."""
    if not _are_readable():
        return False
    _state.is_polling = True
    previous, _state.digest, _state.digested_at = _state.digest, _digest(), _count()
    if previous == _state.digest:
        return False
    stop_sharing("the weights have changed")
    return True


def _are_readable() -> bool:
    """Return whether the weights are mapped and no update is open."""
    if _state.scheduler is None or _state.is_open:
        return False
    manager = getattr(_state.scheduler, "weight_updater", None)  # created after the adapter
    return manager is None or "weights" not in manager.offload_tags


def _models() -> list[Any]:
    workers = filter(None, (_state.scheduler.tp_worker, _state.scheduler.draft_worker))
    return [runner.model for worker in workers for _, runner in worker.weight_update_runners()]


def _digest() -> bytes:
    """Digest the model and its drafts. After a failure, the result equals no other."""
    try:
        return tensor_digest(tensor for model in _models() for tensor in model_tensors(model))
    except Exception as e:
        log.warning("kvtier: cannot digest the weights, so the next flush counts as an update: %s", e)
        return os.urandom(16)


def _count() -> int:
    from sglang.srt.runtime_context import get_context  # imported late, so that the startup check reports its absence

    # A new version may also announce a change that was made from outside SGLang.
    return _state.observed + sum("weight_version" in fields for _, fields in get_context().overrides_log())


def _on_update(*_: Any, **__: Any) -> None:
    if _count() == _state.flushed_at and not _is_empty():
        log.warning("kvtier: the weights are changing; caching resumes after a flush, without the older pages")
    elif not _state.observed:
        log.warning("kvtier: the weights are changing, so this engine shares no pages until it restarts")
    _state.observed += 1
    _renew_flush()
    _report(_state.observed)


def _on_begin(*_: Any, **__: Any) -> None:
    _on_update()
    _state.is_open = True


def _on_end(*_: Any, **__: Any) -> None:
    _state.is_open = False
    if _state.scheduler is not None:  # any request so far ran on old or unfinished weights
        _state.flushed_at = _count() if _is_empty() else None
    if _are_readable():  # the update may have flushed already, and no other flush need follow
        _state.digest, _state.digested_at = _digest(), _count()


def _on_resume(*_: Any, **__: Any) -> None:
    """Count resume_memory_occupation as an update, unless it brings the released weights back."""
    from sglang.srt.runtime_context import get_exec

    features = get_exec().features
    if features.enable_memory_saver and not features.enable_weights_cpu_backup:
        _on_update()
