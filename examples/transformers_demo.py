"""Measure time to first token with transformers: cold, from RAM, from NVMe and from another node.

    make demo-engine

The demo starts two nodes and has a small chat model continue a long text. Each result is compared
with a recompute, and the generated tokens must be identical.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import transformers
from demo import WAIT_SECONDS, Node, Result, Table, new_parser, wait_for_blocks
from model import checkpoint, long_prompt
from transformers.generation.streamers import BaseStreamer

import kvtier
from kvtier.transformers import PrefixCache

BLOCK_TOKENS = 128
NEW_TOKENS = 16


class FirstTokenTimer(BaseStreamer):
    """Records when the first token is generated."""

    def __init__(self) -> None:
        self._calls = 0
        self.first_token_time = 0.0

    def put(self, value: torch.Tensor) -> None:
        self._calls += 1
        if self._calls == 2:  # the first call delivers the prompt
            self.first_token_time = time.perf_counter()

    def end(self) -> None:
        pass


def generate(model: Any, prefixes: PrefixCache | None, ids: torch.Tensor) -> Result:
    """Generate greedily, restoring the prefix first if prefixes is given. Nothing is saved."""
    start = time.perf_counter()
    timer = FirstTokenTimer()
    hit = prefixes.restore(ids) if prefixes is not None else None
    out = model.generate(
        ids,
        past_key_values=hit.cache if hit else None,
        streamer=timer,
        max_new_tokens=NEW_TOKENS,
        do_sample=False,
        eos_token_id=None,
        attention_mask=torch.ones_like(ids),
    )
    return Result(out[0, ids.shape[1] :].tolist(), hit.tokens if hit else 0, timer.first_token_time - start)


def main() -> None:
    args = new_parser(__doc__).parse_args()
    weights = checkpoint(args.model)
    model = transformers.AutoModelForCausalLM.from_pretrained(weights, dtype=torch.float32).eval()
    ids = torch.tensor([long_prompt(weights, args.tokens + 1)])
    with tempfile.TemporaryDirectory(prefix="kvt") as directory:
        first = Node(args.kvtier, Path(directory), "first")
        second: Node | None = None
        first.start()
        try:
            with kvtier.Client(first.socket, engine="demo", stall_timeout=30) as client:
                client.wait_ready(WAIT_SECONDS)
                table = measure_one_node(args, model, ids, first, client)

            # A second node has to fetch the pages from the first.
            second = Node(args.kvtier, Path(directory), "second", join=first.peer_address)
            second.start()
            with kvtier.Client(second.socket, engine="demo", stall_timeout=30) as client:
                client.wait_ready(WAIT_SECONDS)
                remote = PrefixCache(client, model, block_tokens=BLOCK_TOKENS, fetch_timeout=60)
                hashes = remote.hashes(ids[0].tolist())
                wait_for_blocks(client, client.register(remote.layout), hashes)
                table.add("warm, from another node", [generate(model, remote, ids)], args.tokens)
        finally:
            for node in (second, first):
                if node is not None:
                    node.stop()
    size = sum(part.page_bytes for part in remote.layout.parts) * (args.tokens // BLOCK_TOKENS)
    table.show(f"transformers, {args.tokens + 1} tokens, {size / 2**20:.0f} MiB of keys and values")


def measure_one_node(
    args: argparse.Namespace, model: Any, ids: torch.Tensor, node: Node, client: kvtier.Client
) -> Table:
    """Measure a recompute, a miss, a hit in RAM and, after a restart, a hit on NVMe."""
    table = Table([generate(model, None, ids) for _ in range(args.rounds)])
    prefixes = PrefixCache(client, model, block_tokens=BLOCK_TOKENS, fetch_timeout=60)
    table.add("cold: nothing stored", [generate(model, prefixes, ids)], 0)
    prefixes.generate(ids, max_new_tokens=1, do_sample=False)
    table.add("warm, from RAM", [generate(model, prefixes, ids) for _ in range(args.rounds)], args.tokens)
    node.stop()
    node.start()
    client.wait_ready(WAIT_SECONDS)
    table.add("warm, from NVMe, node restarted", [generate(model, prefixes, ids)], args.tokens)
    return table


if __name__ == "__main__":
    main()
