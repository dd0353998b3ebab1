"""Turns a trace into requests for an engine whose blocks each stand for many more tokens than they have."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from engine_vllm_child import BLOCK

from cluster.cases import BATCH_PROMPT_TOKENS, BATCH_REPLY_TOKENS, MODELS, WINDOWS, Scenario

TRACE_BLOCK_TOKENS = 512
MAX_PROMPT_TOKENS = 256 << 10  # in the trace; longer prompts are left out
SYSTEM_PROMPT_TOKENS = 2048  # in the trace; requests that share no more are different conversations
SHIFT = 250  # each copy of the trace is this many requests ahead of the last
BATCH_COPY = -1  # stands for the batch job, which shares no block with a copy of the trace

CHAT_FILE_NAME = "conversation_trace.jsonl"
CHAT_SHA256 = "b8cbb061a85206d729d91cdc2981f43c9e0d99209dce588d3af5f7934408b9df"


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


def scale_of(scenario: Scenario) -> int:
    """Return how many tokens of the trace an engine's token stands for."""
    return MODELS[scenario.model].block_tokens // BLOCK


def find_chat_workload() -> tuple[str, str]:
    """Return the --trace that the chat scenario replays, and a name that identifies its requests."""
    public = Path(os.environ.get("KVTIER_TRACES", ""), CHAT_FILE_NAME)
    if "KVTIER_TRACES" not in os.environ or not public.is_file():
        return "chat", "the generated chat workload"
    digest = hashlib.sha256(public.read_bytes()).hexdigest()
    return str(public), "Mooncake's conversation trace" if digest == CHAT_SHA256 else f"a trace with SHA-256 {digest}"


def read_trace(kvtier: str, name: str) -> list[dict[str, Any]]:
    """Return the rows of a trace file or a generated workload, in time order."""
    command = [f"{kvtier}-bench", "trace", f"--trace={name}", f"--block-tokens={TRACE_BLOCK_TOKENS}"]
    rows = map(json.loads, subprocess.check_output(command).splitlines())
    return [row for row in rows if 0 < row["input_length"] <= MAX_PROMPT_TOKENS]


class _Arrival(NamedTuple):
    """A row of one copy of the trace."""

    millisecond: int  # since the start of the window
    copy: int
    row: dict[str, Any]
    block_tokens: int  # the tokens of the trace that an engine's block stands for

    def blocks(self) -> list[tuple[int, int]]:
        """Identify the prompt's whole blocks. An ID covers its prefix, so a group's last one identifies the group."""
        whole = self.row["input_length"] // self.block_tokens
        group = self.block_tokens // TRACE_BLOCK_TOKENS
        last_ids = self.row["hash_ids"][group - 1 :: group] if whole else []
        return [(self.copy, each) for each in last_ids[:whole]]


def _add_batch_job(arrivals: list[_Arrival], interval: int) -> list[_Arrival]:
    """Return the arrivals with a new prompt of the batch job after every interval of them."""
    ids_per_prompt = BATCH_PROMPT_TOKENS // TRACE_BLOCK_TOKENS
    mixed = []
    for count, arrival in enumerate(arrivals, 1):
        mixed.append(arrival)
        if count % interval == 0:
            ids = range(count * ids_per_prompt, (count + 1) * ids_per_prompt)
            row = {"input_length": BATCH_PROMPT_TOKENS, "output_length": BATCH_REPLY_TOKENS, "hash_ids": ids}
            mixed.append(arrival._replace(copy=BATCH_COPY, row=row))
    return mixed


def _select(trace: list[dict[str, Any]], scenario: Scenario, window: int) -> list[_Arrival]:
    """Interleave shifted copies of the trace, and return the warm-up followed by the window."""
    block_tokens = MODELS[scenario.model].block_tokens
    arrivals = []
    for copy in range(scenario.copies):
        origin = trace[WINDOWS[window] + copy * SHIFT]["timestamp"]
        arrivals += [_Arrival(row["timestamp"] - origin, copy, row, block_tokens) for row in trace]
    arrivals.sort(key=lambda arrival: arrival[:2])
    if scenario.batch_interval:
        arrivals = _add_batch_job(arrivals, scenario.batch_interval)

    start = sum(arrival.millisecond < 0 for arrival in arrivals)
    first, end = start - scenario.warm_up, start + scenario.requests
    if first < 0 or end > len(arrivals):
        raise ValueError(
            f"the trace has {start} requests before window {window} and {len(arrivals) - start} from there on, "
            f"want {scenario.warm_up} and {scenario.requests}"
        )

    # Some conversations pause for longer than the warm-up. Their blocks are not new, and a large cache would
    # still have them, so the warm-up begins with the requests that last sent them.
    unsent = {block for arrival in arrivals[start:end] for block in arrival.blocks()}
    unsent -= {block for arrival in arrivals[first:start] for block in arrival.blocks()}
    paused = []
    for arrival in reversed(arrivals[:first]):
        if resumed := unsent.intersection(arrival.blocks()):
            unsent -= resumed
            paused.append(arrival)
    return [*reversed(paused), *arrivals[first:end]]


def build(trace: list[dict[str, Any]], scenario: Scenario, window: int) -> list[Request]:
    """Return a run's requests. The last scenario.requests are the window, and the others are the warm-up.

    Raises:
        ValueError: The trace has too few requests for the scenario.
    """
    scale = scale_of(scenario)
    requests: list[Request] = []
    ids: dict[tuple[int, int], int] = {}
    writers: dict[int, int] = {}
    for index, arrival in enumerate(_select(trace, scenario, window)):
        blocks = [ids.setdefault(block, len(ids)) for block in arrival.blocks()]
        known = sum(block in writers for block in blocks)
        follows = writers[blocks[known - 1]] if known else None
        writers.update(dict.fromkeys(blocks[known:], index))

        is_next_turn = known * arrival.block_tokens > SYSTEM_PROMPT_TOKENS
        conversation = requests[follows].conversation if is_next_turn else index

        # vLLM always computes a prompt's last token.
        tail_tokens = max(arrival.row["input_length"] // scale % BLOCK, 1)

        # No request reuses a reply, and only some systems would save one. It therefore ends before the engine has
        # computed a whole block. Its last token is sampled, but never computed.
        reply_tokens = min(max(round(arrival.row["output_length"] / scale), 1), BLOCK - tail_tokens)
        requests.append(Request(blocks, tail_tokens, reply_tokens, len(blocks) - known, follows, conversation))
    return requests
