"""The clients of a run. They depend only on the scenario and the seed, so every system gets the same ones."""

from __future__ import annotations

import itertools
import math
import random
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from load.cases import (
    BLOCK_BYTES,
    BLOCK_TOKENS,
    DECODE_RATE,
    LONG,
    MEDIUM,
    SHORT,
    Agents,
    AmongMisses,
    BehindBatchJob,
    Burst,
    Scenario,
    Stream,
)

MAX_REPLY_TOKENS = 4096
CONVERSATION_TOKENS = 4096  # requests that share this many belong to one conversation
FIRST_BLOCK_ID = 1000  # lower IDs are for tails, replies and warm-ups

Row = dict[str, Any]


@dataclass(frozen=True)
class Turn:
    """A request."""

    blocks: list[int]  # equal IDs mean equal prefixes
    pause: float = 0  # seconds since the client's previous reply, or since the start of the run
    tail_tokens: int = 1  # after the last whole block
    reply_tokens: int = 1
    is_straggler: bool = False
    priority: int = 0  # lower is more urgent
    session: str = ""  # the name of its conversation, if the client sends one

    def prompt(self) -> list[int]:
        """Return the token IDs."""
        tokens = []
        for block in self.blocks:
            tokens += [block] * BLOCK_TOKENS
        return tokens + [0] * self.tail_tokens


@dataclass(frozen=True)
class Client:
    """Sends its turns one after the other."""

    engine: int  # that has served it before the run, and to which sticky routing sends it
    turns: list[Turn]
    history: list[tuple[float, Turn]]  # what the cache has been given, and how many seconds before the run


def _hit(ids: Iterator[int], engine: int, arrival: float, blocks: int, new_blocks: int = 0, **fields: Any) -> Client:
    prompt = list(itertools.islice(ids, blocks + new_blocks))
    return Client(engine, [Turn(prompt, arrival, **fields)], [(0, Turn(prompt[:blocks]))])


def _burst(scenario: Burst, ids: Iterator[int]) -> list[Client]:
    clients = [_hit(ids, 0, 0, scenario.blocks, reply_tokens=scenario.reply_tokens) for _ in range(scenario.hits)]
    if scenario.has_straggler:
        clients.append(_hit(ids, 0, 1, SHORT, is_straggler=True))
    return clients


def _stream(scenario: Stream, ids: Iterator[int], rng: random.Random) -> list[Client]:
    # Drawing hits until their bytes add up makes the load exact, which random intervals would not.
    arrivals = []
    blocks_left = scenario.load * scenario.read_rate * scenario.seconds / BLOCK_BYTES
    window_blocks = 1 if scenario.is_hybrid else 0
    while blocks_left > 0:
        blocks = rng.choice(scenario.lengths)
        arrivals.append((rng.uniform(0, scenario.seconds), blocks))
        blocks_left -= blocks + window_blocks

    engines = itertools.cycle(range(len(scenario.engine_servers)))
    return [_hit(ids, next(engines), arrival, blocks, scenario.new_blocks) for arrival, blocks in sorted(arrivals)]


def _among_misses(scenario: AmongMisses, ids: Iterator[int], rng: random.Random) -> list[Client]:
    # The first hit finds the engine busy, and the last one has time to end while misses still arrive.
    arrivals = range(10, scenario.seconds - 30, scenario.hit_interval)
    clients = [_hit(ids, 0, arrival, LONG, new_blocks=2) for arrival in arrivals]
    for _ in range(int(scenario.seconds * scenario.misses_per_second)):
        miss = Turn(list(itertools.islice(ids, SHORT // 2)), rng.uniform(0, scenario.seconds), reply_tokens=25)
        clients.append(Client(0, [miss], []))
    return clients


def _behind_batch_job(scenario: BehindBatchJob, ids: Iterator[int]) -> list[Client]:
    job = [_hit(ids, 0, 0, MEDIUM, new_blocks=SHORT, priority=1) for _ in range(scenario.hits)]
    return [*job, _hit(ids, 0, 2, MEDIUM, is_straggler=True)]


def _reply_tokens(row: Row) -> int:
    return min(max(row["output_length"], 1), MAX_REPLY_TOKENS)


def _conversation(row: Row) -> tuple[int, ...]:
    return tuple(row["hash_ids"][: CONVERSATION_TOKENS // BLOCK_TOKENS])


def _timeline(trace: list[Row]) -> list[tuple[float, Row]]:
    """Return each row with the second at which one agent would send it, if it held all conversations in turn."""
    conversations = defaultdict(list)
    for row in trace:
        conversations[_conversation(row)].append(row)

    timeline, second = [], 0.0
    for rows in conversations.values():
        for row, following in zip(rows, [*rows[1:], rows[-1]], strict=True):
            timeline.append((second, row))
            interval = (following["timestamp"] - row["timestamp"]) / 1000
            second += max(interval, _reply_tokens(row) / DECODE_RATE)
    return timeline


def _agent(timeline: list[tuple[float, Row]], start: float, end: float, engine: int, ids: Iterator[int]) -> Client:
    """Return an agent that replays the timeline between two seconds. It shares no block with other agents."""
    own_ids: dict[int, int] = defaultdict(lambda: next(ids))

    def blocks_of(row: Row) -> list[int]:
        return row["hash_ids"][: row["input_length"] // BLOCK_TOKENS]

    turns, replied = [], start
    for second, row in timeline:
        if start <= second < end:
            blocks = [own_ids[block] for block in blocks_of(row)]
            tail_tokens = max(row["input_length"] % BLOCK_TOKENS, 1)
            session = f"conversation-{blocks[: CONVERSATION_TOKENS // BLOCK_TOKENS][-1]}" if blocks else ""
            turns.append(Turn(blocks, second - replied, tail_tokens, _reply_tokens(row), session=session))
            replied = second + _reply_tokens(row) / DECODE_RATE

    # The history has the latest request, which takes space even if nothing reuses it, and the earlier ones that
    # last sent a block of the turns.
    history, unsent = [], set(own_ids)
    earlier = [(second, row) for second, row in reversed(timeline) if second < start]
    for second, row in earlier:
        if _conversation(row) != _conversation(earlier[0][1]):
            break
        if not history or unsent.intersection(blocks_of(row)):
            unsent.difference_update(blocks_of(row))
            history.append((start - second, Turn([own_ids[block] for block in blocks_of(row)])))
    return Client(engine, turns, history)


def _agents(scenario: Agents, ids: Iterator[int], rng: random.Random, trace: list[Row]) -> list[Client]:
    timeline = _timeline(trace)
    duration = scenario.lead_in + scenario.seconds
    latest_start = timeline[-1][0] - duration

    # Steps of the golden ratio spread any number of agents evenly, and a larger run has the agents of a smaller one.
    origin, step = rng.random(), (math.sqrt(5) - 1) / 2
    starts = [(origin + agent * step) % 1 * latest_start for agent in range(scenario.agents)]
    engines = itertools.cycle(range(len(scenario.engine_servers)))
    return [_agent(timeline, start, start + duration, next(engines), ids) for start in starts]


def build(scenario: Scenario, seed: int, trace: list[Row]) -> list[Client]:
    """Return a run's clients. Only agents use the trace."""
    ids, rng = itertools.count(FIRST_BLOCK_ID), random.Random(seed)
    if isinstance(scenario, Burst):
        return _burst(scenario, ids)
    if isinstance(scenario, Stream):
        return _stream(scenario, ids, rng)
    if isinstance(scenario, AmongMisses):
        return _among_misses(scenario, ids, rng)
    if isinstance(scenario, BehindBatchJob):
        return _behind_batch_job(scenario, ids)
    return _agents(scenario, ids, rng, trace)
