"""Generates agents that send their replies back, under a chat template such as Qwen3.5's.

That template keeps the reasoning during a loop of tool calls, and removes it at the user's next message. Each such
message therefore forks from the conversation where the last loop began. The public trace cannot show this, because it
has no replies.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from engine_vllm_sim import predict_reply

from cluster.cases import Scenario
from cluster.workload import scale_of

LIVE_CONVERSATIONS = 12
MAX_CONTEXT_TOKENS = 64_000
MAX_SEQUENCE_TOKENS = MAX_CONTEXT_TOKENS + 2048  # with the longest reply
MAX_CALLS = 36  # of a conversation
MAX_CALLS_PER_LOOP = 9

# Mean lengths, in real tokens.
SYSTEM_PROMPT, TASK, MESSAGE, REASONING, ACTION, TOOL_RESULT = 4000, 3000, 200, 250, 150, 1800
LENGTH_SIGMA = 0.8  # of their logarithms

_FIRST_TOKEN = 1000  # replies use lower IDs

Tokens = list[int]


@dataclass
class Request:
    """Like workload.Request, but with its own tokens."""

    tokens: Tokens
    reply_tokens: int
    minimum_prefill: int  # the tokens of the prompt that no earlier prompt or reply has
    follows: int | None
    conversation: int

    def prompt(self, index: int) -> Tokens:
        return self.tokens


class _Writer:
    """Makes up text, of which each token stands for `scale` real ones."""

    def __init__(self, rng: random.Random, scale: int) -> None:
        self._rng = rng
        self._scale = scale
        self._ids = itertools.count(_FIRST_TOKEN)
        self._system_prompt = [next(self._ids)] * (SYSTEM_PROMPT // scale)

    def _length(self, mean: int) -> int:
        tokens = self._rng.lognormvariate(math.log(mean) - LENGTH_SIGMA**2 / 2, LENGTH_SIGMA)
        return max(round(min(tokens, 5 * mean) / self._scale), 1)

    def _text(self, mean: int) -> Tokens:
        return [next(self._ids)] * self._length(mean)

    def conversation(self) -> Iterator[tuple[Tokens, Tokens]]:
        """Yield prompts and their replies, until the context is full."""
        without_reasoning = self._system_prompt + self._text(TASK)
        while True:
            without_reasoning = without_reasoning + self._text(MESSAGE)
            prompt = without_reasoning
            for calls_left in reversed(range(self._rng.randint(1, MAX_CALLS_PER_LOOP))):
                if len(prompt) * self._scale > MAX_CONTEXT_TOKENS:
                    return
                reasoning_tokens = self._length(REASONING)
                reply = predict_reply(prompt, reasoning_tokens + self._length(ACTION))
                yield prompt, reply

                result = self._text(TOOL_RESULT) if calls_left else []
                prompt = prompt + reply + result
                without_reasoning = without_reasoning + reply[reasoning_tokens:] + result


def _remember(trie: dict[int, Any], tokens: Tokens) -> int:
    """Add a sequence to a trie, and return the length of its longest prefix that was there before."""
    known = 0
    for token in tokens:
        known += token in trie
        trie = trie.setdefault(token, {})
    return known


def build(scenario: Scenario, seed: int) -> list[Request]:
    """Return a run's requests, as workload.build does. Each continues a random one of the live conversations."""
    rng = random.Random(seed)
    writer = _Writer(rng, scale_of(scenario))
    numbers = itertools.count()

    # The first conversations end early, so that their ages are mixed from the start.
    live = {
        next(numbers): itertools.islice(writer.conversation(), rng.randint(3, 30)) for _ in range(LIVE_CONVERSATIONS)
    }

    requests: list[Request] = []
    latest: dict[int, int] = {}  # by conversation, the index of its last request
    computed: dict[int, Any] = {}
    while len(requests) < scenario.warm_up + scenario.requests:
        number = rng.choice(list(live))
        turn = next(live[number], None)
        if turn is None:
            del live[number]
            live[next(numbers)] = itertools.islice(writer.conversation(), MAX_CALLS)
            continue

        # A reply's last token is never computed, and a prompt's last one always is.
        prompt, reply = turn
        new_tokens = max(len(prompt) - _remember(computed, prompt + reply[:-1]), 1)
        requests.append(Request(prompt, len(reply), new_tokens, latest.get(number), number))
        latest[number] = len(requests) - 1
    return requests
