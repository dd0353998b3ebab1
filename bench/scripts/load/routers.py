"""Chooses an engine for each request, as the routers that users run would."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, field

from load.cases import KV_USAGE_WEIGHT, LOW_PREFIX_WEIGHT, QUEUE_WEIGHT


@dataclass
class Endpoint:
    """What a router knows of an engine."""

    # The engine's metrics, which change when one of its steps ends.
    waiting_requests: int = 0
    kv_usage: float = 0  # from 0 to 1

    # The router's own records. Its index of prefixes is large enough to forget nothing.
    connections: int = 0
    sent_blocks: set[int] = field(default_factory=set)


class Router:
    """One of cases.ROUTERS. It breaks ties at random."""

    def __init__(self, name: str, engines: int, prefix_weight: float) -> None:
        """prefix_weight is the cache's weight for the router "scoring"."""
        self.endpoints = [Endpoint() for _ in range(engines)]
        self._name = name
        self._prefix_weight = LOW_PREFIX_WEIGHT if name == "scoring-2" else prefix_weight
        self._rng = random.Random(1)

    def choose(self, home: int, blocks: list[int]) -> int:
        """Return the engine for a prompt whose client belongs to the engine `home` under sticky routing."""
        if self._name == "sticky":
            return home
        if self._name == "least-conn":
            scores = [-endpoint.connections for endpoint in self.endpoints]
        else:
            scores = [self._score(endpoint, blocks) for endpoint in self.endpoints]
        return self._rng.choice([engine for engine, score in enumerate(scores) if score == max(scores)])

    def _score(self, endpoint: Endpoint, blocks: list[int]) -> float:
        """Return the weighted sum of llm-d's scorers for the queue, the KV cache's utilization and the prefix."""
        queues = [each.waiting_requests for each in self.endpoints]
        longest, shortest = max(queues), min(queues)
        queue_score = (longest - endpoint.waiting_requests) / (longest - shortest) if longest > shortest else 1

        prefix = list(itertools.takewhile(endpoint.sent_blocks.__contains__, blocks))
        prefix_score = len(prefix) / len(blocks) if blocks else 0

        usage_score = 1 - endpoint.kv_usage
        return QUEUE_WEIGHT * queue_score + KV_USAGE_WEIGHT * usage_score + self._prefix_weight * prefix_score
