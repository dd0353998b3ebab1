"""A device that does its work as late as CUDA allows, so that a missing wait gives wrong bytes.

Host tensors stand in for its memory. Kernels and copies are queued per stream, and run only when the
host waits for a later event of that stream. Streams never wait for each other, as PyTorch's do not.

It is the fourth of eight devices. A thread starts on the first, and its calls fail until it selects this one.
"""

from __future__ import annotations

import contextlib
import copy
import ctypes
import functools
import math
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from kvtier._integration import blocks

# The modules whose tensors are on the device. PyTorch calls from all others run at once.
MODULES = {"kvtier._integration.blocks", "kvtier.vllm.compare", "kvtier.vllm.worker", "kvtier.sglang.transfers"}

ORDINAL = 3
MAX_QUEUED = 512  # operations on a stream that kvtier has created

_thread = threading.local()  # has the ordinal that the thread has selected
_violations: list[str] = []  # kvtier turns their exceptions into misses


def _require(condition: bool, violation: str) -> None:
    if not condition:
        _violations.append(f"{threading.current_thread().name}: {violation}")
        raise RuntimeError(violation)


def _require_device() -> None:
    _require(getattr(_thread, "ordinal", 0) == ORDINAL, "a call on another device")


class Stream:
    """A queue of operations. `drains` counts the waits that have left it empty."""

    def __init__(self, priority: int = 0, limit: float = MAX_QUEUED) -> None:
        _require_device()
        self.drains = 0
        self._limit = limit
        self.cuda_stream = self  # the driver's handle
        self.queued = 0
        self._work: deque[Callable[[], Any]] = deque()
        self._lock = threading.Lock()
        self._error: Exception | None = None

    def launch(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        _require_device()
        with self._lock:
            _require(len(self._work) < self._limit, "an overfull queue")
            self._work.append(functools.partial(function, *args, **kwargs))
            self.queued += 1

    def deferring(self, method: Callable[..., None]) -> Callable[..., None]:
        """Return a method that queues the given one, with its arguments as they are at the call."""
        return lambda owner, *args: self.launch(method, owner, *map(copy.copy, args))

    def run_until(self, count: int) -> None:
        """Run the first count launches. As in CUDA, an error also fails every later wait."""
        _require_device()
        with self._lock, torch.inference_mode():
            self.drains += bool(self._work) and count == self.queued
            while self.queued - len(self._work) < count and self._error is None:
                try:
                    self._work.popleft()()
                except Exception as e:
                    self._error = e
            if self._error is not None:
                raise self._error

    def synchronize(self) -> None:
        self.run_until(self.queued)


class Event:
    def __init__(self, current_stream: Callable[[], Stream]) -> None:
        self._current_stream = current_stream
        self.synchronize: Callable[[], None] = _require_device

    def record(self, stream: Stream | None = None) -> None:
        stream = stream or self._current_stream()
        stream.launch(lambda: None)
        self.synchronize = functools.partial(stream.run_until, stream.queued)


class LazyDevice:
    """Stands in for torch.cuda. `model` is the stream of the forward passes."""

    def __init__(self) -> None:
        self.set_device(ORDINAL)  # as an engine does on its own thread
        self.Stream = Stream
        self.Event = functools.partial(Event, self.current_stream)
        self.model = Stream(limit=math.inf)
        self._default = Stream(limit=math.inf)
        self._thread = threading.local()

    def set_device(self, device: int | torch.device) -> None:
        """Select a device by ordinal, or this one by the device of its tensors."""
        _thread.ordinal = range(8)[device] if isinstance(device, int) else ORDINAL

    def current_stream(self, device: Any = None) -> Stream:
        return getattr(self._thread, "stream", self._default)

    @contextlib.contextmanager
    def stream(self, stream: Stream) -> Iterator[None]:
        previous, self._thread.stream = self.current_stream(), stream
        try:
            yield
        finally:
            self._thread.stream = previous

    def write_later(self, function: Any, *args: Any, **kwargs: Any) -> None:
        self.current_stream().launch(function, *args, **kwargs)

    def compute_later(self, function: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        result = torch.zeros_like(function(*args, **kwargs))
        self.write_later(lambda: result.copy_(function(*args, **kwargs)))
        return result

    def wait_and_read(self, function: Any, *args: Any) -> Any:
        self.current_stream().synchronize()
        return function(*args)


def _copy_by_dma(targets: Any, sources: Any, sizes: Any, stream: Stream) -> None:
    for run in zip(targets.tolist(), sources.tolist(), sizes.tolist(), strict=True):
        stream.launch(ctypes.memmove, *run)


def _intercepted(real: Any, handler: Any) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        is_on_device = sys._getframe(1).f_globals.get("__name__") in MODULES
        return handler(real, *args, **kwargs) if is_on_device else real(*args, **kwargs)

    return call


@pytest.fixture(params=[True, False], ids=["by DMA", "by the CPU"])
def lazy_device(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[LazyDevice]:
    """Puts the KV caches of new engines on a lazy device, and copies them in batches of one page."""
    device = LazyDevice()
    for handler, owner, names in (
        (lambda *_: device, torch, ["get_device_module"]),
        (device.write_later, torch, ["index_select"]),
        (device.write_later, torch.Tensor, ["copy_", "index_copy_", "zero_"]),
        (device.compute_later, torch, ["addcmul", "cat", "full"]),
        (device.compute_later, torch.Tensor, ["clone", "flatten", "to"]),
        (device.wait_and_read, torch, ["equal"]),
        (device.wait_and_read, torch.Tensor, ["cpu"]),
    ):
        for name in names:
            monkeypatch.setattr(owner, name, _intercepted(getattr(owner, name), handler))

    pinner: Any = SimpleNamespace(
        hold=lambda addresses: contextlib.nullcontext(np.full(len(addresses), request.param)),
        device=SimpleNamespace(copy=_copy_by_dma, copies_batches=False),
    )
    monkeypatch.setattr(blocks, "new_copier", lambda cpu, slot_bytes, *_: blocks.DeviceCopier(cpu, slot_bytes, pinner))
    monkeypatch.setattr(blocks, "BATCH_BYTES", 0)
    _violations.clear()
    yield device
    assert not _violations
