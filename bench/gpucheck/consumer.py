"""Import a device pool from descriptor 3 and compare kvtier's attention with PyTorch's.

The first argument describes the pool layout as JSON. The result is printed as JSON.
"""

import json
import sys
import time

from kvtier._memory.cuda import Device, Memory


def compare(torch, address, layout):
    """Return the worst relative error of kvtier's attention output against PyTorch in float64."""
    device = torch.device("cuda", layout["ordinal"])
    memory = Memory(address, layout["bytes"], layout["ordinal"]).tensor()

    def tensor_at(name, count, dtype):
        size = count * torch.finfo(dtype).bits // 8
        return memory[layout[name] : layout[name] + size].view(dtype)

    # View the page pool, the query and kvtier's output at their offsets in the shared memory.
    heads, dim, tokens = layout["kv_heads"], layout["dim"], layout["page_tokens"]
    group = layout["q_heads"] // heads
    count = layout["pages"] * 2 * tokens * heads * dim
    pool = tensor_at("pool", count, torch.bfloat16).view(layout["pages"], 2, tokens, heads, dim)
    batch = len(layout["lengths"])
    q_count = batch * layout["q_heads"] * dim
    q = tensor_at("q", q_count, torch.bfloat16).view(batch, heads, group, dim).double()
    kvtier_output = tensor_at("out", q_count, torch.float32).view(batch, heads, group, dim).double()

    # Recompute attention for each sequence from the pages in its block table.
    worst = 0.0
    for b, length in enumerate(layout["lengths"]):
        kv = pool[torch.tensor(layout["tables"][b], device=device)].double()
        k = kv[:, 0].reshape(-1, heads, dim)[:length]
        v = kv[:, 1].reshape(-1, heads, dim)[:length]
        scores = torch.einsum("hgd,thd->hgt", q[b], k) / dim**0.5
        reference = torch.einsum("hgt,thd->hgd", torch.softmax(scores, dim=-1), v)
        worst = max(worst, float((kvtier_output[b] - reference).norm() / reference.norm()))
    return {"torch": torch.__version__, "same_address": memory.data_ptr() == address, "relerr": worst}


def main():
    layout = json.loads(sys.argv[1])
    device = Device(ordinal=layout["ordinal"], library=layout["library"])
    start = time.perf_counter()
    address = device.reserve(layout["bytes"])
    device.map(3, address, layout["bytes"])
    result = {"mapped": True, "map_ms": 1e3 * (time.perf_counter() - start), "torch": None}
    try:
        import torch
    except ImportError:
        torch = None
    if torch is not None and torch.cuda.is_available():
        result |= compare(torch, address, layout)
        if not result["same_address"] or not result["relerr"] < 1e-4:
            print(json.dumps(result), file=sys.stderr)
            sys.exit(1)
    print(json.dumps(result))


main()
