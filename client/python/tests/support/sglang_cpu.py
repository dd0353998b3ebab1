"""Lets SGLang run on a CPU without its compiled kernels. As a program, it is sglang.launch_server.

Only device code is replaced: kernels, streams and the registration of host memory. SGLang's spawned
processes import their main module, so they get the same replacements.
"""

from __future__ import annotations

import importlib.machinery
import os
import runpy
import sys
import types
from typing import Any

os.environ.update(SGLANG_USE_CPU_ENGINE="1", TORCHDYNAMO_DISABLE="1")
# For two ranks: their cores, which are unused without AMX, and no NCCL, so that collectives use gloo.
os.environ.update(SGLANG_CPU_OMP_THREADS_BIND="0|0", SGLANG_NCCL_SO_PATH=os.devnull)

import torch


class _MissingKernels(types.ModuleType):
    """Stands in for sgl_kernel. Imports succeed, and a call fails with the kernel's name."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)

        def fail(*_: Any, **__: Any) -> None:
            raise NotImplementedError(f"{self.__name__}.{name}")

        return fail


for _name in ("sgl_kernel", "sgl_kernel.mamba", "sgl_kernel.kvcacheio"):
    _module = sys.modules[_name] = _MissingKernels(_name)
    _module.__spec__ = importlib.machinery.ModuleSpec(_name, None, is_package=True)
    _module.__path__ = []
torch.cpu.Stream.synchronize = lambda self: None


def _replace_host_pool_copies() -> None:
    """Copy between the KV cache and a page_first host pool by indexing, for the storage backend."""
    from sglang.srt.mem_cache.pool_host import common, mha

    def load(self: Any, pool: Any, host_indices: Any, device_indices: Any, layer: int, *_: Any, **__: Any) -> None:
        pool.k_buffer[layer][device_indices] = self.k_buffer[host_indices, layer]
        pool.v_buffer[layer][device_indices] = self.v_buffer[host_indices, layer]

    def backup(self: Any, pool: Any, host_indices: Any, device_indices: Any, *_: Any, **__: Any) -> None:
        for layer in range(self.layer_num):
            self.k_buffer[host_indices, layer] = pool.k_buffer[layer][device_indices]
            self.v_buffer[host_indices, layer] = pool.v_buffer[layer][device_indices]

    common._cuda_host_register = mha._cuda_host_unregister = lambda *_, **__: None
    mha.MHATokenToKVPoolHost.load_to_device_per_layer = load
    mha.MHATokenToKVPoolHost.backup_from_device_all_layer = backup


def _replace_pinned_memory() -> None:
    """Give SGLang's LoRA code ordinary memory, where it asks for memory that is registered with a GPU."""

    def unpinned(create: Any) -> Any:
        return lambda *args, pin_memory=False, **kwargs: create(*args, **kwargs)

    torch.tensor, torch.zeros = unpinned(torch.tensor), unpinned(torch.zeros)
    torch.Tensor.pin_memory = lambda self: self


if "--lora-backend=torch_native" in sys.argv:
    _replace_pinned_memory()
if "--enable-hierarchical-cache" in sys.argv:
    _replace_host_pool_copies()
if __name__ == "__main__":
    runpy.run_module("sglang.launch_server", run_name="__main__")
