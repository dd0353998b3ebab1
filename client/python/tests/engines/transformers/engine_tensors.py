"""Writes and reads pages as PyTorch tensors, with local and remote clients."""

from __future__ import annotations

import warnings
from collections.abc import Iterator

import pytest
import torch
from conftest import chain, local_client, remote_client
from launcher import Node
from test_client import layout_with

import kvtier

LAYOUT = layout_with(parts=(kvtier.Part("kv", 4096),))
SHAPE = (4, 8, 64)


@pytest.fixture(params=["local", "remote"])
def client(request: pytest.FixtureRequest, shared_node: Node) -> Iterator[kvtier.Client]:
    with (local_client if request.param == "local" else remote_client)(shared_node) as connected:
        yield connected


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_tensors_round_trip_without_warning(client: kvtier.Client, dtype: torch.dtype) -> None:
    ns = client.register(LAYOUT)
    hashes = chain(800 + 2 * client.streamed + (dtype is torch.float16), 3)
    blocks = torch.randn(3, *SHAPE, requires_grad=True).to(dtype)
    client.write(ns, hashes, lambda block, part, page: blocks[block], raise_on_failure=True)
    warned_always = torch.is_warn_always_enabled()
    torch.set_warn_always(True)

    try:
        with client.fetch(ns, hashes) as lease, warnings.catch_warnings():
            warnings.simplefilter("error")
            got = [lease.tensor(row, dtype=dtype, shape=SHAPE) for row in range(lease.rows)]
            assert torch.equal(torch.stack(got), blocks)
            assert got[0].data_ptr() == lease.page(0).ctypes.data, "the tensor must not be a copy"
            del got
    finally:
        torch.set_warn_always(warned_always)


def test_unsuitable_tensors_are_rejected(client: kvtier.Client) -> None:
    """A non-contiguous tensor must be rejected, not silently reordered."""
    ns = client.register(LAYOUT)
    hashes = chain(810 + client.streamed, 1)
    block = torch.randn(*SHAPE).half()
    for invalid_tensor, message in (
        (block.transpose(0, 1), "contiguous"),
        (torch.randn(*SHAPE[:-1], 2 * SHAPE[-1]).half()[..., ::2], "contiguous"),
        (block.to("meta"), "value.cpu"),
        (block.float(), "8192 bytes"),
        (block[0], "1024 bytes"),
    ):
        with pytest.raises(kvtier.InvalidError, match=message):
            client.write(ns, hashes, lambda block, part, page, invalid_tensor=invalid_tensor: invalid_tensor)

    assert client.lookup(ns, hashes).usable_blocks == 0
    client.write(ns, hashes, lambda *_: block.transpose(0, 1).contiguous(), raise_on_failure=True)
    with client.fetch(ns, hashes) as lease:
        assert torch.equal(lease.tensor(0, dtype=torch.float16, shape=(8, 4, 64)), block.transpose(0, 1))
