"""Turns an agent trace into requests for an engine whose blocks each stand for 2,048 tokens."""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass
from typing import Any

from engine_vllm_child import BLOCK

TRACE_BLOCK_TOKENS = 512
TRACE_BLOCKS_PER_BLOCK = 4
SCALE = TRACE_BLOCKS_PER_BLOCK * TRACE_BLOCK_TOKENS // BLOCK  # trace tokens per engine token
MAX_PROMPT_TOKENS = 256 << 10  # in the trace; longer prompts are left out
MAX_REPLY_TOKENS = 2 * BLOCK  # in the engine

# The first copy starts in the busy part of the trace, and each other one this many requests after the last.
FIRST_REQUEST = 1500
SHIFT = 750


@dataclass
class Request:
    blocks: list[int]  # equal IDs mean equal prefixes
    tail_tokens: int  # after the last whole block; no other request has them
    reply_tokens: int
    new_blocks: int  # that no earlier request has
    follows: int | None  # index of the request that wrote the last of the other blocks
    conversation: int

    @property
    def minimum_prefill(self) -> int:
        """The tokens that an engine with an unlimited cache computes."""
        return self.new_blocks * BLOCK + self.tail_tokens

    def prompt(self, index: int) -> list[int]:
        """Return the token IDs, given the request's index."""
        return [2 * block for block in self.blocks for _ in range(BLOCK)] + [2 * index + 1] * self.tail_tokens


def read_trace(kvtier: str, name: str) -> list[dict[str, Any]]:
    """Return the rows of a trace file or a generated workload, in time order."""
    command = [f"{kvtier}-bench", "trace", f"--trace={name}", f"--block-tokens={TRACE_BLOCK_TOKENS}"]
    rows = map(json.loads, subprocess.check_output(command).splitlines())
    return [row for row in rows if 0 < row["input_length"] <= MAX_PROMPT_TOKENS]


def build(trace: list[dict[str, Any]], copies: int, count: int) -> list[Request]:
    """Interleave shifted copies of the trace, which share no blocks, and return the first count requests."""
    arrivals = []
    for copy in range(copies):
        rows = trace[FIRST_REQUEST + copy * SHIFT :][:count]
        arrivals += [(row["timestamp"] - rows[0]["timestamp"], copy, row) for row in rows]
    arrivals.sort(key=lambda arrival: arrival[:2])
    if len(arrivals) < count:
        raise ValueError(f"the trace yields {len(arrivals)} requests, want {count}")

    requests: list[Request] = []
    ids: dict[tuple[int, int], int] = {}
    writers: dict[int, int] = {}
    for index, (_, copy, row) in enumerate(arrivals[:count]):
        # An ID stands for its whole prefix, so the last one of each group identifies the group.
        whole, tail_tokens = divmod(row["input_length"] // SCALE, BLOCK)
        last_ids = row["hash_ids"][TRACE_BLOCKS_PER_BLOCK - 1 :: TRACE_BLOCKS_PER_BLOCK] if whole else []
        blocks = [ids.setdefault((copy, each), len(ids)) for each in last_ids[:whole]]
        known = sum(block in writers for block in blocks)
        follows = writers[blocks[known - 1]] if known else None
        writers.update(dict.fromkeys(blocks[known:], index))

        # One shared block is only a system prompt. vLLM always computes a prompt's last token.
        conversation = requests[follows].conversation if known > 1 else index
        reply_tokens = min(max(round(row["output_length"] / SCALE), 1), MAX_REPLY_TOKENS)
        requests.append(Request(blocks, max(tail_tokens, 1), reply_tokens, whole - known, follows, conversation))
    return requests
