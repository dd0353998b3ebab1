"""Import a device pool from descriptor 3 and compare kvtier's attention with PyTorch's.

The first argument describes the pool layout as JSON. The result is printed as JSON.
"""

import json
import sys
import time

from kvtier_cuda import Device, Memory  # copied from the Python client by make gpu-check


def compare(torch, address, want):
    device = torch.device("cuda", want["ordinal"])
    whole = Memory(address, want["bytes"], want["ordinal"]).tensor()
    heads, dim, tokens = want["kv_heads"], want["dim"], want["page_tokens"]
    group = want["q_heads"] // heads
    count = want["pages"] * 2 * tokens * heads * dim
    pool = whole[want["pool"]:want["pool"] + 2 * count].view(torch.bfloat16).view(want["pages"], 2, tokens, heads, dim)
    batch = len(want["lengths"])
    q = whole[want["q"]:want["q"] + 2 * batch * want["q_heads"] * dim].view(torch.bfloat16).view(batch, heads, group, dim).double()
    ours = whole[want["out"]:want["out"] + 4 * batch * want["q_heads"] * dim].view(torch.float32).view(batch, heads, group, dim).double()
    worst = 0.0
    for b, length in enumerate(want["lengths"]):
        kv = pool[torch.tensor(want["tables"][b], device=device)].double()
        k = kv[:, 0].reshape(-1, heads, dim)[:length]
        v = kv[:, 1].reshape(-1, heads, dim)[:length]
        scores = torch.einsum("hgd,thd->hgt", q[b], k) / dim ** 0.5
        right = torch.einsum("hgt,thd->hgd", torch.softmax(scores, dim=-1), v)
        worst = max(worst, float((ours[b] - right).norm() / right.norm()))
    return {"torch": torch.__version__, "same_address": whole.data_ptr() == address, "relerr": worst}


def main():
    want = json.loads(sys.argv[1])
    device = Device(ordinal=want["ordinal"], library=want["library"])
    start = time.perf_counter()
    address = device.reserve(want["bytes"])
    device.map(3, address, want["bytes"])
    answer = {"mapped": True, "map_ms": 1e3 * (time.perf_counter() - start), "torch": None}
    try:
        import torch
    except ImportError:
        torch = None
    if torch is not None and torch.cuda.is_available():
        answer |= compare(torch, address, want)
        if not answer["same_address"] or not answer["relerr"] < 1e-4:
            print(json.dumps(answer), file=sys.stderr)
            sys.exit(1)
    print(json.dumps(answer))


main()
