"""Use kvtier as LMCache's L2 storage. Runs LMCache's storage manager on a CPU, without an engine.

    kvtier serve &
    python examples/lmcache_prefix.py

Run it twice: the second run finds the chunks stored by the first. See docs/guides/lmcache.md for using the
same plugin with the LMCache server.
"""

from __future__ import annotations

import argparse
import hashlib
import time

import torch
from lmcache.v1.distributed.api import GroupedObjectKeys, MemoryLayoutDesc, ObjectKey, PrefetchTaskSpec
from lmcache.v1.distributed.config import EvictionConfig, L1ManagerConfig, L1MemoryManagerConfig, StorageManagerConfig
from lmcache.v1.distributed.l2_adapters.config import L2AdaptersConfig
from lmcache.v1.distributed.l2_adapters.plugin_l2_adapter import PluginL2AdapterConfig
from lmcache.v1.distributed.storage_manager import StorageManager, l1_owners_of

import kvtier

CHUNKS = 8
SHAPE = torch.Size([2, 4, 256, 128])  # keys and values of 4 layers, 256 tokens


def count_hits(manager: StorageManager, keys: list[ObjectKey], desc: MemoryLayoutDesc) -> int:
    """Return the number of chunks that LMCache can prefetch from the node."""
    task = manager.submit_prefetch_task(PrefetchTaskSpec([GroupedObjectKeys(keys, 0, desc)]))
    manager.wait_prefetch_status(task, 20)
    result = manager.query_prefetch_status(task)
    hits = result.l2_hit_cells[0].get_indices_list() if result is not None else []
    if hits:
        manager.finish_read_prefetched([keys[i] for i in hits])
    return len(hits)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--socket", default=kvtier.default_socket())
    args = parser.parse_args()

    # Give LMCache a small L1 in memory, with kvtier behind it.
    plugin = PluginL2AdapterConfig.from_dict(
        {
            "module_path": "kvtier.lmcache",
            "class_name": "KvtierL2",
            "adapter_params": {"endpoint": f"unix://{args.socket}", "stall_timeout": 30},
        }
    )
    memory = L1ManagerConfig(L1MemoryManagerConfig(64 << 20, use_lazy=False, shm_name=""))
    manager = StorageManager(StorageManagerConfig(memory, EvictionConfig("LRU"), L2AdaptersConfig([plugin])))
    desc = MemoryLayoutDesc([SHAPE], [torch.float16])
    rank = ObjectKey.ComputeKVRank(1, 0, 1, 0)
    keys = [ObjectKey(hashlib.sha256(f"chunk {i}".encode()).digest(), "example/model", rank) for i in range(CHUNKS)]

    try:
        hits = count_hits(manager, keys, desc)
        print(f"{hits} of {CHUNKS} chunks were found at the node")
        if hits < CHUNKS:
            reserved = manager.reserve_write(keys[hits:], desc)
            for key, memory_object in reserved.items():
                memory_object.tensor.fill_(key.chunk_hash[0])
            manager.finish_write(keys[hits:], l1_owners_of(reserved))

            # LMCache writes to L2 in the background.
            ((_, adapter),) = manager.l2_adapters()
            deadline = time.monotonic() + 20
            while adapter.get_usage().total_bytes_used == 0 and time.monotonic() < deadline:
                time.sleep(0.01)
            print("stored the missing chunks; run the script again to find them")
    finally:
        manager.close()


if __name__ == "__main__":
    main()
