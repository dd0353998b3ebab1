"""Measures the engine's total prefill throughput, against which a load is weighed."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request

_MIN_TIMEOUT = 2.0  # seconds
_MAX_TIMEOUT = 60.0
_ASSUMED_RATE = 1000.0  # tokens per second before the first sample; low, so that a restarted engine loads
_MIN_SAMPLE_TOKENS = 256  # a shorter prefill mostly measures the overhead of a step
_FULL_STEP = 7 / 8  # of the token budget; such a step is a sample however small the budget is
_MEMORY = 30.0  # seconds of prefill after which a sample's weight has fallen to 1/e
_MAX_SLOWDOWN = 4  # of a sample against the average; a slower one probably includes a pause of the engine


class PrefillRate:
    """A moving average of the tokens that the engine prefills per second, for all requests together.

    The scheduler thread records samples, and any thread may read the rate.
    """

    def __init__(self, configured: float) -> None:
        """configured is the prefill_rate setting, which replaces the measurement unless it is 0."""
        self._configured = configured
        self._measured = 0.0
        self._tokens = 0.0
        self._seconds = 0.0

    def record(self, tokens: int, seconds: float) -> None:
        """Add prefilled tokens, and the time that the engine has spent on their steps."""
        decay = 1.0
        if self._measured:
            seconds = min(seconds, _MAX_SLOWDOWN * tokens / self._measured)
            decay = math.exp(-seconds / _MEMORY)
        self._tokens = decay * self._tokens + tokens
        self._seconds = decay * self._seconds + seconds

        has_enough_tokens = self._measured or self._tokens >= _MIN_SAMPLE_TOKENS
        if has_enough_tokens and self._seconds:
            self._measured = self._tokens / self._seconds

    @property
    def is_known(self) -> bool:
        """Whether tokens_per_second is configured or measured, rather than assumed."""
        return bool(self._configured or self._measured)

    @property
    def tokens_per_second(self) -> float:
        return self._configured or self._measured or _ASSUMED_RATE

    def load_timeout(self, tokens: int, has_lifetime: bool = False) -> float:
        """Return the seconds after which computing the tokens would have been faster, for a wait without a forecast."""
        if has_lifetime:  # the client was promised a hit
            return _MAX_TIMEOUT
        return min(max(tokens / self.tokens_per_second, _MIN_TIMEOUT), _MAX_TIMEOUT)


@dataclass(frozen=True)
class _Step:
    tokens: int  # that it prefills, for all requests
    request: Request  # one of those, whose progress shows when the step has ended
    end: int  # that request's computed tokens after the step


class PrefillTimer:
    """Samples the time during which at least one step with a prefill is in flight. Used on the scheduler thread.

    Steps overlap with asynchronous scheduling and pipeline parallelism, so their own durations would add up to more.
    """

    def __init__(self, rate: PrefillRate, max_step_tokens: int) -> None:
        self._rate = rate
        self._min_tokens = min(_MIN_SAMPLE_TOKENS, math.ceil(max_step_tokens * _FULL_STEP))
        self._in_flight: deque[_Step] = deque()
        self._sampled_until = 0.0

    def on_step(self, scheduled: Iterable[tuple[Request, int]], now: float) -> None:
        """Sample the steps that have ended, and note the one that vLLM has scheduled, with each request's tokens."""
        if ended_tokens := self._take_ended_tokens():
            self._rate.record(ended_tokens, now - self._sampled_until)
        if ended_tokens or not self._in_flight:
            self._sampled_until = now

        prefills = [(request, tokens) for request, tokens in scheduled if _is_prefilling(request)]
        total = sum(tokens for _, tokens in prefills)
        if total >= self._min_tokens:
            request, tokens = prefills[0]
            self._in_flight.append(_Step(total, request, request.num_computed_tokens + tokens))

    def _take_ended_tokens(self) -> int:
        tokens = 0
        while self._in_flight:
            step = self._in_flight[0]
            request = step.request
            if request.num_computed_tokens - request.num_in_flight_tokens >= step.end:
                tokens += self._in_flight.popleft().tokens
            elif request.is_finished() or request.num_computed_tokens < step.end:
                self.discard()  # after an abort or a preemption, nothing shows when the step ends
            else:
                break
        return tokens

    def discard(self) -> None:
        """Take no sample of the steps so far, because the engine may have been idle since they ended."""
        self._in_flight.clear()


def _is_prefilling(request: Request) -> bool:
    return bool(request.num_computed_tokens < request.num_tokens - 1)
