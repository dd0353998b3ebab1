"""Prefetch a tensor-parallel block to HBM, fetch each rank's part, and print the rank's device.

Usage: ranks_child.py SOCKET RANKS
"""

import sys

import kvtier


def main(socket: str, ranks: int) -> None:
    layout = kvtier.Layout(
        model="m",
        kv_dtype="float16",
        attention="gqa",
        layers=1,
        tensor_parallel=ranks,
        parts=tuple(kvtier.Part(f"rank{rank}", 8192, ranks=(rank,)) for rank in range(ranks)),
        engine_layout="test/1",
        hash_algorithm="test",
        block_tokens=16,
    )
    hashes = [b"x" * 32]
    with kvtier.Client(socket, stall_timeout=60, dial_timeout=60) as scheduler:
        scheduler.wait_ready(60)
        ns = scheduler.register(layout)
        scheduler.write(ns, hashes, lambda _, part, page: page.fill(part))
        scheduler.prefetch(ns, hashes, tier=kvtier.Tier.HBM).wait(60)
        assert scheduler.lookup(ns, hashes).tiers[0] is kvtier.Tier.HBM

    for rank in range(ranks):
        with kvtier.Client(socket, stall_timeout=60, dial_timeout=60, ranks=[rank], device_pool=True) as worker:
            worker.wait_ready(60)
            ns = worker.register(layout)
            with worker.fetch(ns, hashes, parts=1 << rank, target_tier=kvtier.Tier.HBM) as lease:
                assert lease.rows == 1
            print(worker.pool().name)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
