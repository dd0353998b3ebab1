"""Tests the startup check of vLLM's scheduler. `make test-vllm-releases` runs this on each supported release."""

from __future__ import annotations

import inspect
from typing import Any

import pytest
from engine_vllm_scheduling import node, vllm_log  # fixtures
from engine_vllm_stepped import Rig, rig, text
from launcher import Node
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.request_queue import RequestQueue
from vllm.v1.core.sched.scheduler import Scheduler

import kvtier
from kvtier.vllm import engine_hooks

__all__ = ["node", "rig", "vllm_log"]


def rename_parameter(patch: pytest.MonkeyPatch, owner: type, method: str, parameter: str) -> None:
    """Give a method another signature. It still accepts the old name, so that vLLM's own calls work."""
    real = getattr(owner, method)

    def renamed(*args: Any, **kwargs: Any) -> Any:
        return real(*args, **kwargs)

    parameters = dict(inspect.signature(real).parameters)
    parameters[parameter] = parameters[parameter].replace(name="renamed")
    renamed.__signature__ = inspect.Signature(list(parameters.values()))
    patch.setattr(owner, method, renamed)


@pytest.mark.parametrize("scheduler", [Scheduler, AsyncScheduler])
def test_release_passes(scheduler: type) -> None:
    assert engine_hooks.find_mismatches(KVCacheManager, scheduler) == []


@pytest.mark.parametrize(
    ("owner", "method", "parameter"),
    [
        (KVCacheManager, "allocate_slots", "request"),
        (KVCacheManager, "allocate_slots", "new_computed_blocks"),
        (KVCacheManager, "allocate_slots", "num_new_computed_tokens"),
        (KVCacheManager, "allocate_slots", "num_external_computed_tokens"),
        (KVCacheManager, "allocate_slots", "reserved_blocks"),
        (KVCacheManager, "free", "request"),
        (Scheduler, "_handle_blocked_waiting_request", "request"),
        (Scheduler, "_set_kv_fetch_stage", "stage"),
        (RequestQueue, "remove_requests", "requests"),
    ],
)
def test_renamed_parameter_is_found(monkeypatch: pytest.MonkeyPatch, owner: type, method: str, parameter: str) -> None:
    rename_parameter(monkeypatch, owner, method, parameter)
    (mismatch,) = engine_hooks.find_mismatches(KVCacheManager, Scheduler)
    assert method in mismatch
    assert parameter in mismatch


def test_classes_of_plugins_are_checked() -> None:
    forwarding = type("Forwarding", (KVCacheManager,), {"allocate_slots": lambda self, *args, **kwargs: None})
    assert engine_hooks.find_mismatches(forwarding, Scheduler) == []

    stricter = type("Stricter", (Scheduler,), {"has_finished_requests": lambda self, client: False})
    assert engine_hooks.find_mismatches(KVCacheManager, stricter) == [
        "Stricter.has_finished_requests takes (client), want ()"
    ]
    computed = type("Computed", (Scheduler,), {"has_finished_requests": property(lambda self: False)})
    assert engine_hooks.find_mismatches(KVCacheManager, computed) == ["Computed.has_finished_requests is not a method"]
    assert engine_hooks.find_mismatches(KVCacheManager, object) == ["object is not derived from vLLM's Scheduler"]


@pytest.mark.parametrize(("model", "mode"), [("dense", "in_place"), ("qwen", "copy")])
@pytest.mark.parametrize("lost", ["delay_cache_blocks", "remove_requests"])
def test_mismatch_runs_without_the_cache(
    rig: Rig, node: Node, vllm_log: Any, monkeypatch: pytest.MonkeyPatch, model: str, mode: str, lost: str
) -> None:
    healthy = rig.start(node, model, settings={"load_mode": mode})
    healthy.store(text(200))
    if lost == "delay_cache_blocks":
        rename_parameter(monkeypatch, KVCacheManager, "allocate_slots", lost)
    else:
        monkeypatch.delattr(RequestQueue, lost)

    engine = rig.start(node, model, settings={"load_mode": mode})
    assert engine.hits(engine.send(text(200), 40), engine.send(text(200, 1))) == [0, 0]
    assert engine.core.reset_prefix_cache()
    assert engine.metric("attached") == 0
    assert "allocate_slots" not in vars(engine.scheduler.kv_cache_manager)
    (message,) = (message for message in vllm_log.messages if "WITHOUT the cache" in message)
    assert lost in message
    assert healthy.hits(healthy.send(text(200)), healthy.send(text(200, 1))) == [192, 0]

    with pytest.raises(kvtier.IncompatibleError, match=lost):
        rig.start(node, model, settings={"fail_on_untested_version": True})
