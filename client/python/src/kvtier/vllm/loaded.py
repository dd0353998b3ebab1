"""Identifies what a vLLM worker has loaded. This module runs in the workers.

`weights.WeightTracker` calls the functions that take a worker through vLLM's collective RPC, between
steps. They never raise, because that could stop the engine.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec
import torch

from kvtier._integration import checkpoint
from kvtier._integration.logs import log_failure
from kvtier._integration.weights import loads_other_files, model_tensors, tensor_digest
from kvtier.errors import IncompatibleError
from kvtier.vllm import identity, unlisted

if TYPE_CHECKING:
    from vllm.lora.lora_model import LoRAModel
    from vllm.lora.request import LoRARequest
    from vllm.v1.worker.worker_base import WorkerWrapperBase

_stamps: weakref.WeakKeyDictionary[Any, list[str]] = weakref.WeakKeyDictionary()  # by worker, from before it loaded
_packed: weakref.WeakKeyDictionary[Any, bytes] = weakref.WeakKeyDictionary()  # by layer; see _watch_cpu_packing
_adapters: weakref.WeakKeyDictionary[Any, bytes] = weakref.WeakKeyDictionary()  # digests by vLLM's LoRAModel


@dataclass(frozen=True)
class Source:
    """The checkpoints that a worker has loaded at startup."""

    files: tuple[str, ...]  # each checkpoint's digest, as the worker's machine sees it
    problem: str = ""  # why the files may not be what the worker has loaded
    has_other_files: bool = False  # a model has also loaded files that those digests do not cover
    settings: dict[str, str] = field(default_factory=dict)  # see unlisted.of_worker


def before_load(worker: WorkerWrapperBase) -> None:
    """Start observing a worker that is about to load its model."""
    _stamps[worker] = [checkpoint.source_stamp(path) for path in identity.checkpoint_names(worker.vllm_config)]
    if worker.vllm_config.device_config.device_type == "cpu":
        _watch_cpu_packing()


@functools.cache
def _watch_cpu_packing() -> None:
    """Digest each linear layer just before the CPU backend moves its weights into a library's private memory."""
    from vllm.model_executor.layers import utils

    pack = utils.dispatch_cpu_unquantized_gemm

    @functools.wraps(pack)
    def digest_and_pack(layer: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        _packed[layer] = tensor_digest([("weight", layer.weight)])
        return pack(layer, *args, **kwargs)

    utils.dispatch_cpu_unquantized_gemm = digest_and_pack


def describe_source(worker: WorkerWrapperBase) -> Source:
    """Check that the checkpoints have not changed since before the worker loaded them."""
    if worker not in _stamps:
        return Source((), "a worker has not loaded kvtier's plugin: install kvtier there, and add it to VLLM_PLUGINS")

    paths = identity.checkpoint_names(worker.vllm_config)
    try:
        files = tuple(checkpoint.checkpoint_digest(path) for path in paths)
    except OSError as e:
        return Source((), f"a worker cannot read the checkpoint ({e}): restart the engine")
    for path, stamp in zip(paths, _stamps[worker], strict=True):
        if checkpoint.source_stamp(path) != stamp:
            return Source(files, f"{path} changed while the engine was starting: restart the engine")

    try:
        settings = unlisted.of_worker()
    except Exception as e:
        return Source(files, f"a worker cannot list its settings ({e!r})")

    try:
        return Source(files, has_other_files=any(map(loads_other_files, _models(worker).values())), settings=settings)
    except Exception as e:  # a worker of another platform may not expose its models
        log_failure("inspecting the model", e)
        return Source(files, settings=settings)


def _models(worker: WorkerWrapperBase) -> dict[str, torch.nn.Module]:
    """Return the worker's model and, if it has one, its draft model."""
    models = {"model": worker.get_model(), "draft": worker.get_draft_model()}
    return {role: model for role, model in models.items() if model is not None}


def digest_weights(worker: WorkerWrapperBase) -> bytes | None:
    """Digest the worker's share of the model and of the draft model. Returns None if that fails."""
    _adapters.clear()  # whatever may have written the weights may have written these too
    try:
        return tensor_digest(
            (f"{role}.{name}", tensor) for role, model in _models(worker).items() for name, tensor in _weights(model)
        )
    except Exception as e:
        log_failure("digesting the weights", e)
        return None


def _weights(model: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the tensors that identify a model. Raises IncompatibleError if a layer hides its weights."""
    yield from model_tensors(model)
    for name, layer in model.named_modules():
        method = type(getattr(layer, "quant_method", None)).__name__
        if layer in _packed:
            yield f"{name}.packed", torch.tensor(list(_packed[layer]), dtype=torch.uint8)
        elif ("Linear" in method or "MoE" in method) and not _has_matrix(layer):
            raise IncompatibleError(f"{method} keeps the weights of {name} outside its parameters")


def _has_matrix(layer: torch.nn.Module) -> bool:
    """Return whether a digest covers some matrix of a layer, or of the layer that it wraps for LoRA."""
    return any(inner in _packed for inner in layer.modules()) or any(
        hasattr(parameter, "partitions") or (parameter.dim() > 1 and parameter.numel() > 0)
        for name, parameter in layer.named_parameters()
        if "scale" not in name and "bias" not in name
    )


def load_adapters(worker: WorkerWrapperBase, requests: Sequence[LoRARequest]) -> dict[int, bytes]:
    """Load LoRA adapters unless the worker has them, as its next step would.

    Returns:
        Digests by ID: of the requested adapters that could be loaded, and of the others that the worker
        has and that have been digested since it last loaded them.
    """
    try:
        for request in requests:
            worker.add_lora(msgspec.structs.replace(request, load_inplace=False))

        # Every load creates a new object.
        resident = worker.model_runner.lora_manager._adapter_manager.list_adapters()
        for adapter in (resident.get(request.lora_int_id) for request in requests):
            if adapter is not None and adapter not in _adapters:
                _adapters[adapter] = tensor_digest(_adapter_tensors(adapter))
        return {id_: _adapters[adapter] for id_, adapter in resident.items() if adapter in _adapters}
    except Exception as e:
        log_failure("identifying an adapter", e)
        return {}


def _adapter_tensors(adapter: LoRAModel) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the matrices of a LoRAModel. A fused layer has a list of them, with gaps."""
    for name, layer in adapter.loras.items():
        for side, matrices in (("a", layer.lora_a), ("b", layer.lora_b)):
            for index, matrix in enumerate(matrices if isinstance(matrices, list | tuple) else [matrices]):
                if matrix is not None:
                    yield f"{name}.{side}{index} {layer.scaling}", matrix
