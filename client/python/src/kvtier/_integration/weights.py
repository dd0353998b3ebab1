"""Digests the weights that a process has loaded, on the device that holds them.

The digest detects accidents, not attacks: whoever can choose an engine's weights can also write its pages.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator

import blake3
import numpy as np
import torch

_ROW_WORDS = 4096  # 64-bit words that are summed into one
_CHUNK_BYTES = 8 << 20  # digested at once; the device needs three times as much temporarily
_MAX_PENDING_SUMS = 256  # tensors of sums that stay on the device, to avoid waiting for each chunk


def model_tensors(model: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield by name a model's parameters, the buffers that a checkpoint can set, and quantization scales.

    Other buffers and plain attributes are left out. They are scratch space, LoRA slots, or tables that
    follow from the configuration, and may change in every step.
    """
    yield from model.named_parameters()
    for prefix, module in model.named_modules():
        buffers = dict(module.named_buffers(recurse=False))
        persistent = buffers.keys() - module._non_persistent_buffers_set
        for name, value in (buffers | vars(module)).items():
            if isinstance(value, torch.Tensor) and (name in persistent or "scale" in name):
                yield f"{prefix}.{name}", value


def loads_other_files(model: torch.nn.Module) -> bool:
    """Return whether a model directs vLLM's or SGLang's loader to a second checkpoint or to a subdirectory."""
    patterns = getattr(model, "allow_patterns_overrides", None) or ()
    return bool(getattr(model, "secondary_weights", ())) or any("/" in pattern for pattern in patterns)


def tensor_digest(tensors: Iterable[tuple[str, torch.Tensor]]) -> bytes:
    """Hash the names, shapes, types and all bytes of tensors. Each byte's position matters, but no stride does.

    The tensors' memory must be mapped. A GPU reduces every 32 KiB to 8 bytes, and only those are copied
    to the host. The digest therefore depends on whether a tensor is in host memory.
    """
    digest, sums = blake3.blake3(), blake3.blake3()
    pending: list[torch.Tensor] = []

    def collect() -> None:
        for part in pending:
            sums.update(part.cpu().numpy().tobytes())
        pending.clear()

    with torch.inference_mode():
        for name, tensor in sorted(tensors, key=lambda item: item[0]):
            digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
            for chunk in _chunks(tensor):
                if chunk.is_cpu:
                    digest.update(chunk.numpy().data)
                else:
                    pending.append(_row_sums(chunk))
                if len(pending) == _MAX_PENDING_SUMS:
                    collect()
        collect()
    return digest.update(sums.digest()).digest()


def _chunks(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield a tensor's bytes in row-major order, at most _CHUNK_BYTES at a time."""
    for partition in getattr(tensor, "partitions", {}).values():  # vLLM's SharedWeightParameter is itself empty
        yield from _chunks(partition)
    if tensor.is_meta or not tensor.numel():
        return
    if tensor.is_mkldnn:
        tensor = tensor.to_dense()
    if type(tensor) is not torch.Tensor and hasattr(tensor, "__tensor_flatten__"):  # a wrapper of quantized data
        for name in tensor.__tensor_flatten__()[0]:
            yield from _chunks(getattr(tensor, name))
        return

    size = tensor.numel() * tensor.element_size()
    if size <= _CHUNK_BYTES:
        flat = tensor.detach().as_subclass(torch.Tensor).reshape(-1)
        yield (flat if flat.stride(0) == 1 else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)
    elif len(tensor) == 1:
        yield from _chunks(tensor[0])
    else:
        for piece in tensor.split(max(_CHUNK_BYTES // (size // len(tensor)), 1)):
            yield from _chunks(piece)


def _row_sums(data: torch.Tensor) -> torch.Tensor:
    """Reduce each row of bytes to one word. Integer sums wrap, so they do not depend on the device or its order."""
    padding = -len(data) % (8 * _ROW_WORDS)
    if padding or data.storage_offset() % 8 or data.data_ptr() % 8:
        data = torch.cat([data, data.new_zeros(padding)])
    keys = _keys(data.device)

    # Every step is invertible, so a change to one word always changes the sum. The shifts make the
    # function nonlinear: with products alone, flipping two sign bits would cancel out.
    words = data.view(torch.int64).view(-1, _ROW_WORDS) ^ keys[0]
    for multipliers in keys[1:]:
        words ^= (words >> 32).bitwise_and_(0xFFFFFFFF)
        words *= multipliers
    words ^= (words >> 32).bitwise_and_(0xFFFFFFFF)
    return words.sum(dim=1)


@functools.cache
def _keys(device: torch.device) -> torch.Tensor:
    """Return three fixed, odd pseudo-random words for each position in a row."""
    stream = blake3.blake3(b"kvtier weights").digest(3 * _ROW_WORDS * 8)
    return torch.from_numpy(np.frombuffer(stream, "<i8").reshape(3, _ROW_WORDS) | 1).to(device)
