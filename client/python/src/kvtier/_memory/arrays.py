"""Conversions between pages, numpy arrays and torch tensors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from kvtier._memory.extents import ByteArray
from kvtier.errors import InvalidError


def as_array(page: ByteArray, dtype: npt.DTypeLike | None, shape: Sequence[int] | None) -> npt.NDArray[Any]:
    """View a page with the given dtype and shape. Raises InvalidError if the size does not match."""
    array: npt.NDArray[Any] = page
    try:
        if dtype is not None:
            array = array.view(dtype)
        return array.reshape(shape) if shape is not None else array
    except (TypeError, ValueError) as e:
        raise _shape_error(page.size, dtype, shape) from e


def _shape_error(size: int, dtype: object, shape: Sequence[int] | None) -> InvalidError:
    wanted = f"{dtype or 'bytes'}, shape {tuple(shape) if shape is not None else 'any'}"
    return InvalidError(
        f"cannot view a page of {size} bytes as {wanted}: use the element type and shape of the namespace's layout"
    )


class _Writable:
    """Presents a read-only array as writable, because torch warns about read-only arrays."""

    def __init__(self, page: ByteArray) -> None:
        self._page = page
        self.__array_interface__ = {**page.__array_interface__, "data": (page.ctypes.data, False)}


def as_tensor(page: Any, dtype: Any, shape: Sequence[int] | None) -> Any:
    """View a byte array or byte tensor as a torch tensor without copying."""
    try:
        import torch
    except ModuleNotFoundError as e:
        raise InvalidError("tensors need PyTorch: install torch, or use Lease.page(row) for numpy arrays") from e

    result = page
    if isinstance(page, np.ndarray):
        result = torch.from_numpy(page if page.flags.writeable else np.asarray(_Writable(page)))

    try:
        if dtype is not None:
            result = result.view(dtype)
        return result.reshape(tuple(shape)) if shape is not None else result
    except RuntimeError as e:
        raise _shape_error(len(page), dtype, shape) from e


def copy_into_page(page: ByteArray, value: Any, label: str) -> None:
    """Copy a contiguous array or CPU tensor into a page of the same size."""
    if hasattr(value, "is_contiguous"):
        if value.device.type != "cpu":
            raise InvalidError(f"{label}: tensor is on {value.device}: pass value.cpu()")
        if not value.is_contiguous():
            raise InvalidError(
                f"{label}: tensor with strides {value.stride()} is not contiguous: pass value.contiguous()"
            )
        import torch

        value = value.detach().reshape(-1).view(torch.uint8).numpy()

    array = np.asarray(value)
    if not array.flags.c_contiguous:
        raise InvalidError(
            f"{label}: array with strides {array.strides} is not contiguous: pass numpy.ascontiguousarray(value)"
        )
    if array.nbytes != page.size:
        raise InvalidError(
            f"{label}: got {array.nbytes} bytes ({array.dtype}, shape {array.shape}) for a page of "
            f"{page.size}: the length must match the layout; check element type and shape"
        )
    page[:] = array.reshape(-1).view(np.uint8)
