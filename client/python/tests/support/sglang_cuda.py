"""Makes SGLang take its CUDA path, with a B200's defaults, on a machine without a GPU.

"Device" tensors are in host memory, and the kernel libraries are empty. SGLang's CPU process groups
are real; those of the devices return their input.

Import this before SGLang. It changes PyTorch for the whole process, so a test that uses it cannot
share a process with one that uses sglang_cpu.py.
"""

from __future__ import annotations

import contextlib
import importlib.abc
import importlib.machinery
import mmap
import os
import sys
import types
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from unittest import mock

os.environ.update(TORCHDYNAMO_DISABLE="1", HF_HUB_OFFLINE="1", TRITON_INTERPRET="1", OMP_NUM_THREADS="1")
os.environ.update(SGLANG_SKIP_SGL_KERNEL_VERSION_CHECK="1", SGLANG_HOST_IP="127.0.0.1", GLOO_SOCKET_IFNAME="lo")

# These would load GPU libraries if they were imported after the GPU has appeared.
import torch
import torch._dynamo
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg  # registers the backend "fake"
import torchvision  # noqa: F401
import transformers.modeling_utils  # noqa: F401

_MEMORY_BYTES = 180 << 30
_LAZY_BYTES = 128 << 10  # tensors of this size take memory only where they are written
_MAP_NORESERVE = 0x4000
_COLLECTIVE_TIMEOUT = timedelta(minutes=10)  # only guards against hangs
_KERNEL_LIBRARIES = {
    *("sgl_kernel", "flashinfer", "deep_gemm", "cutlass", "tilelang", "flash_attn", "quack"),
    *("tokenspeed_mla", "flash_mla", "fmha_sm100"),
}


@dataclass
class World:
    """This process's place among an engine's ranks."""

    rank: int = 0
    size: int = 1
    store_path: str = ""  # the file through which several ranks find each other


world = World()


class _EmptyLibrary(types.ModuleType):
    """A kernel library that has every name, and whose functions do nothing."""

    __version__ = "99.0.0"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        value = mock.MagicMock(name=f"{self.__name__}.{name}", __name__=name)
        setattr(self, name, value)
        return value


class _LibraryFinder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name.partition(".")[0] not in _KERNEL_LIBRARIES:
            return None
        return importlib.machinery.ModuleSpec(name, self, is_package=True)

    def create_module(self, spec: Any) -> types.ModuleType:
        return _EmptyLibrary(spec.name)

    def exec_module(self, module: types.ModuleType) -> None:
        pass


class _Idle:
    """A stream, an event or a context of either, with nothing pending."""

    priority = 0
    device = torch.device("cpu")

    def __init__(self, *_: Any, **__: Any) -> None:
        self.cuda_stream = id(self)

    def _nothing(self, *_: Any, **__: Any) -> None:
        pass

    record = wait = synchronize = wait_stream = wait_event = __enter__ = __exit__ = _nothing

    def query(self) -> bool:
        return True

    def elapsed_time(self, other: _Idle) -> float:
        return 1.0

    def record_event(self, event: _Idle | None = None) -> _Idle:
        return event or _Idle()


def _add_gpus() -> None:
    properties = types.SimpleNamespace(
        name="NVIDIA B200",
        major=10,
        minor=0,
        total_memory=_MEMORY_BYTES,
        multi_processor_count=148,
        is_integrated=False,
        uuid="0",
        L2_cache_size=64 << 20,
        shared_memory_per_block_optin=227 << 10,
        warp_size=32,
    )
    results = {
        "is_available": True,
        "is_bf16_supported": True,
        "is_current_stream_capturing": False,
        "device_count": 16,
        "get_device_capability": (properties.major, properties.minor),
        "get_device_name": properties.name,
        "get_device_properties": properties,
        "mem_get_info": (_MEMORY_BYTES, _MEMORY_BYTES),
        "current_stream": _Idle(),
        "default_stream": _Idle(),
        "stream": contextlib.nullcontext(),
    }
    results |= dict.fromkeys(("current_device", "memory_allocated", "memory_reserved", "max_memory_allocated"), 0)
    results |= dict.fromkeys(("set_device", "set_stream", "synchronize", "empty_cache", "manual_seed_all"))
    results |= dict.fromkeys(("reset_peak_memory_stats", "_lazy_init"))
    for name, result in results.items():
        setattr(torch.cuda, name, lambda *_, result=result, **__: result)
    torch.cuda.Stream = torch.cuda.Event = torch.cuda.device = torch.cuda.StreamContext = _Idle

    get_device_module = torch.get_device_module
    torch.get_device_module = lambda device=None: get_device_module(device or "cuda")


def _to_host(value: Any) -> Any:
    is_gpu = isinstance(value, (str, torch.device)) and str(value).startswith("cuda")
    return "cpu" if is_gpu else value


def _on_host(create: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    def call(*args: Any, pin_memory: bool = False, **kwargs: Any) -> torch.Tensor:
        if "device" in kwargs:
            kwargs["device"] = "cpu" if isinstance(kwargs["device"], int) else _to_host(kwargs["device"])
        return create(*args, **kwargs)

    return call


def _keep_tensors_on_host() -> None:
    zeros = torch.zeros

    def lazy_zeros(*args: Any, **kwargs: Any) -> torch.Tensor:
        if "out" in kwargs or str(kwargs.get("device")) != "cpu":
            return zeros(*args, **kwargs)
        like = zeros(*args, **kwargs | {"device": "meta"})
        if like.nbytes < _LAZY_BYTES:
            return zeros(*args, **kwargs)
        memory = mmap.mmap(-1, like.nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE)
        return torch.frombuffer(memory, dtype=torch.uint8).view(like.dtype).view(like.shape)

    torch.zeros = lazy_zeros
    for name in (
        *("zeros", "ones", "empty", "full", "tensor", "arange", "as_tensor", "zeros_like", "empty_like", "full_like"),
        *("rand", "randn", "randint", "empty_strided"),
    ):
        setattr(torch, name, _on_host(getattr(torch, name)))

    to = _on_host(torch.Tensor.to)
    torch.Tensor.to = lambda self, *args, **kwargs: to(self, *map(_to_host, args), **kwargs)
    torch.Tensor.cuda = torch.Tensor.pin_memory = lambda self, *_, **__: self
    torch.Tensor.record_stream = lambda self, stream: None


def _replace_nccl() -> None:
    init_process_group, new_group = dist.init_process_group, dist.new_group

    def join(*_: Any, world_size: int, rank: int, **__: Any) -> None:
        assert (rank, world_size) == (world.rank, world.size), f"these flags need on_ranks({world_size}, ...)"
        store = dist.FileStore(world.store_path, world_size) if world_size > 1 else dist.HashStore()
        init_process_group("gloo", world_size=world_size, rank=rank, store=store, timeout=_COLLECTIVE_TIMEOUT)

    def create_group(ranks: list[int] | None = None, backend: str = "gloo", **_: Any) -> Any:
        return new_group(ranks, backend="gloo" if backend == "gloo" else "fake", timeout=_COLLECTIVE_TIMEOUT)

    dist.init_process_group, dist.new_group = join, create_group


sys.meta_path.insert(0, _LibraryFinder())
_add_gpus()
_keep_tensors_on_host()
_replace_nccl()

import sglang.srt.utils.device  # noqa: E402

sglang.srt.utils.device.get_nvgpu_memory_capacity = lambda: _MEMORY_BYTES >> 20
