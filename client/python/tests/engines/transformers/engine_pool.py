"""Runs PyTorch attention over an emulated device pool, as described in docs/guides/device-pool.md."""

from __future__ import annotations

import pytest
import torch
from conftest import chain, local_client
from launcher import Nodes

import kvtier

LAYERS = 3
HEADS = 2
DIM = 64
TOKENS = 16
HEAD_BYTES = DIM * 4
PLANE_BYTES = HEAD_BYTES * HEADS * TOKENS  # one layer's keys, or its values, in a block
PAGE_BYTES = 2 * LAYERS * PLANE_BYTES
LAYOUT = kvtier.Layout(
    model="test/pool",
    kv_dtype="float32",
    attention="gqa",
    layers=LAYERS,
    kv_heads=HEADS,
    head_dim=DIM,
    engine_layout="test/LKTHD",
    hash_algorithm="test/counter",
    block_tokens=TOKENS,
    parts=(kvtier.Part("kv", PAGE_BYTES),),
)


def test_attention_reads_pages_in_place(nodes: Nodes) -> None:
    node = nodes(hbm="64MiB", device="host")
    torch.manual_seed(1)
    blocks = torch.randn(10, LAYERS, 2, TOKENS, HEADS, DIM)
    with local_client(node, device_pool=True) as client:
        ns = client.register(LAYOUT)
        hashes = chain(1, 10)
        client.write(ns, hashes, lambda block, part, page: blocks[block], raise_on_failure=True)
        lease = client.fetch(ns, hashes, target_tier=kvtier.Tier.HBM, timeout=10)
        assert torch.equal(lease.tensor(7, dtype=torch.float32, shape=blocks.shape[1:]), blocks[7])

        # View the pool as a paged KV cache with a block stride of 4096 bytes (1024 floats), which
        # the block table indexes.
        pool = lease.pool_tensor(torch.float32)
        table = torch.from_numpy(lease.block_table())
        assert pool.data_ptr() == client.pool().address
        units = (pool.nbytes - PAGE_BYTES) // 4096 + 1
        query = torch.randn(HEADS, 1, DIM)
        for layer in range(LAYERS):
            shape = (units, 2, TOKENS, HEADS, DIM)
            strides = (1024, PLANE_BYTES // 4, HEADS * DIM, DIM, 1)
            cache = torch.as_strided(pool, shape, strides, 2 * layer * PLANE_BYTES // 4)
            assert cache.data_ptr() == pool.data_ptr() + 2 * layer * PLANE_BYTES
            got, want = (attend(query, kv) for kv in (cache[table], blocks[:, layer]))
            torch.testing.assert_close(got, want)

        # The lease cannot be released while tensors over the pool exist.
        with pytest.raises(kvtier.ViewsInUseError):
            lease.release()
        del pool, cache
        lease.release()


def attend(query: torch.Tensor, blocks: torch.Tensor) -> torch.Tensor:
    """Run attention over blocks of shape [block, key or value, token, head, dim]."""
    keys, values = (blocks[:, i].reshape(-1, HEADS, DIM).transpose(0, 1) for i in (0, 1))
    return torch.nn.functional.scaled_dot_product_attention(query, keys, values)
