"""Gives vLLM's CPU workers the two collectives that experts need under data parallelism.

Pass `--worker-extension-cls engine_vllm_collectives.Extension`, which makes each worker import this.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator


class Extension:
    """Adds nothing to the worker."""


def _of_all_ranks(communicator: Any, value: Any) -> list[Any]:
    values = [None] * communicator.world_size
    torch.distributed.all_gather_object(values, value, group=communicator.cpu_group)
    return values


def all_gatherv(self: Any, tensors: list[torch.Tensor], dim: int = 0, sizes: Any = None) -> list[torch.Tensor]:
    return [torch.cat(pieces, dim) for pieces in zip(*_of_all_ranks(self, tensors), strict=True)]


def reduce_scatterv(self: Any, tensor: torch.Tensor, dim: int, sizes: list[int]) -> torch.Tensor:
    return torch.stack(_of_all_ranks(self, tensor)).sum(0).split(sizes, dim)[self.rank_in_group]


CpuCommunicator.all_gatherv = all_gatherv
CpuCommunicator.reduce_scatterv = reduce_scatterv
