"""Notices when a running SGLang changes its weights, whether or not the update has a weight_version.

An update counts from before its first write, because one that fails may leave the weights changed.
All ranks of a tensor-parallel group count the same updates. The state is process-wide, like the weights.
"""

from __future__ import annotations

import logging
import weakref
from dataclasses import dataclass
from typing import Any

from kvtier.client import Client
from kvtier.errors import UnavailableError
from kvtier.sglang.hooks import observe

log = logging.getLogger("kvtier")

_MANAGER = "managers.scheduler_components.weight_updater"
_UPDATER = "model_executor.model_runner_components.weight_updater.WeightUpdater"


@dataclass
class _State:
    observed: int = 0  # updates that the hooks have seen
    flushed_at: int | None = 0  # SGLang's own cache has only pages of the weights after this many updates
    is_open: bool = False  # between begin_weight_update and end_weight_update, when a peer may write by RDMA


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


def report_updates_to(client: Client) -> None:
    """Make client declare its hashes private once the weights have changed."""
    _clients.add(client)


def _report(count: int) -> None:
    if count:
        for client in _clients:
            client.declare_private_hashes()


def update_count() -> int:
    """Return the number of updates so far.

    Raises:
        UnavailableError: SGLang's cache may hold pages of other weights.
    """
    if _state.is_open:
        _state.flushed_at = None  # a request is running on unfinished weights
    count = _count()
    _report(count)
    if count != _state.flushed_at:
        raise UnavailableError("SGLang has not flushed its cache since its weights were updated: call /flush_cache")
    return count


def record_flush() -> None:
    """Note that SGLang's own cache is empty."""
    _state.flushed_at = _count()
    _report(_state.flushed_at)


def _count() -> int:
    from sglang.srt.runtime_context import get_context  # imported late, so that the startup check reports its absence

    # A new version may also announce a change that was made from outside SGLang.
    return _state.observed + sum("weight_version" in fields for _, fields in get_context().overrides_log())


def _on_update(*_: Any, **__: Any) -> None:
    if _count() == _state.flushed_at:
        log.warning("kvtier: the weights are changing; caching resumes after a flush, without the older pages")
    _state.observed += 1
    _report(_state.observed)


def _on_begin(*_: Any, **__: Any) -> None:
    _on_update()
    _state.is_open = True


def _on_end(*_: Any, **__: Any) -> None:
    _state.is_open = False


def _on_resume(*_: Any, **__: Any) -> None:
    """Count resume_memory_occupation as an update, unless it brings the released weights back."""
    from sglang.srt.runtime_context import get_exec

    features = get_exec().features
    if features.enable_memory_saver and not features.enable_weights_cpu_backup:
        _on_update()
