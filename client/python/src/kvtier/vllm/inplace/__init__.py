"""Lets vLLM's own attention kernels read kvtier's pages without copying them.

In a block-major KV cache layout, a vLLM block is byte-identical to a kvtier page, so a kernel can
read the page directly from the node's shared memory. Three modules cooperate:

- `virtual_blocks`: on a cache hit, the scheduler assigns each page a virtual block ID, which is an
  ID >= num_gpu_blocks that has no storage in vLLM's KV cache tensor.
- `table`: each worker translates block IDs to signed offsets from the base of its KV cache tensor,
  in units of 4096 bytes.
- `backends`: the attention backend passes those offsets to the kernel as the block table, together
  with a view of the KV cache whose block stride is 4096 bytes.

The write path is unchanged: vLLM never writes to a full block, and only full blocks are mapped.
"""
