"""Turns an agent trace into prompts, in which one of the engine's pages stands for one of the trace's blocks."""

from __future__ import annotations

import gzip
import json
import random
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

from hicache.cases import WINDOWS, Scenario

BLOCK_TOKENS = 512  # in the trace
MAX_PROMPT_BLOCKS = 512  # a context of 256k tokens; longer prompts are cut
MAX_REPLY_TOKENS = 15  # few, because decode steps take most of a run's time


class Turn(NamedTuple):
    """A request."""

    conversation: Any
    blocks: list[int]  # the whole ones of its prompt; equal IDs mean equal prefixes
    reply_tokens: int


def read_trace(kvtier: str, source: str) -> list[dict[str, Any]]:
    """Return the rows of a trace file or of a generated workload. Each names its conversation as "session"."""
    if Path(source).suffix == ".gz":
        return [json.loads(line) for line in gzip.decompress(Path(source).read_bytes()).splitlines()]

    command = [f"{kvtier}-bench", "trace", f"--trace={source}", f"--block-tokens={BLOCK_TOKENS}"]
    rows = [json.loads(line) for line in subprocess.check_output(command).splitlines()]

    # A generated request has no session. It continues that of the request which first sent its middle block.
    sessions: dict[int, int] = {}
    for number, row in enumerate(rows):
        blocks = row["hash_ids"]
        row["session"] = sessions.get(blocks[len(blocks) // 2], number)
        for block in blocks:
            sessions.setdefault(block, row["session"])
    return rows


def build(trace: list[dict[str, Any]], scenario: Scenario, window: int) -> list[Turn]:
    """Return the requests of a run.

    Raises:
        ValueError: The window has no requests beyond the warm-up.
    """
    rows = trace[WINDOWS[window] :][: scenario.rows]
    replayed = set(sorted({row["session"] for row in rows})[::2])
    replies = random.Random(window)
    turns = []
    for row in rows:
        if row["session"] in replayed:
            blocks = row["hash_ids"][: min(row["input_length"] // BLOCK_TOKENS, MAX_PROMPT_BLOCKS)]
            turns.append(Turn(row["session"], blocks, replies.randint(1, MAX_REPLY_TOKENS)))
    if len(turns) <= scenario.warm_up:
        raise ValueError(f"window {window} has {len(turns)} requests, want more than {scenario.warm_up}")
    return turns
