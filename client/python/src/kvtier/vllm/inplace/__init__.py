"""Lets vLLM's own attention kernels read kvtier's pages without copying them.

In a block-major layout, one of vLLM's blocks has exactly the bytes of a page. The scheduler gives
each page of a hit a block ID beyond vLLM's own (`loans`). Each worker translates block IDs to
distances from its own cache (`table`), and the attention backend passes those to the kernel with a
block stride of 4096 bytes (`backends`). Writes do not change, as they never go to a full block.
"""
