"""Times vLLM's prefill steps, for the engine's PrefillRate."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvtier._integration.admission import prefill_work
from kvtier._integration.prefill import MIN_SAMPLE_TOKENS, PrefillRate

if TYPE_CHECKING:
    from vllm.v1.request import Request

_FULL_STEP = 7 / 8  # of the token budget; such a step is a sample however small the budget is


@dataclass(frozen=True)
class _Step:
    work: float  # the cost of what it prefills, for all requests
    request: Request  # one of those, whose progress shows when the step has ended
    end: int  # that request's computed tokens after the step


class PrefillTimer:
    """Samples the time during which at least one step with a prefill is in flight. Used on the scheduler thread.

    Steps overlap with asynchronous scheduling and pipeline parallelism, so their own durations would add up to more.
    """

    def __init__(self, rate: PrefillRate, max_step_tokens: int) -> None:
        self._rate = rate
        self._min_tokens = min(MIN_SAMPLE_TOKENS, math.ceil(max_step_tokens * _FULL_STEP))
        self._in_flight: deque[_Step] = deque()
        self._sampled_until = 0.0

    def on_step(self, scheduled: Iterable[tuple[Request, int]], now: float) -> None:
        """Sample the steps that have ended, and note the one that vLLM has scheduled, with each request's tokens."""
        if ended_work := self._take_ended_work():
            self._rate.record(ended_work, now - self._sampled_until)
        if ended_work or not self._in_flight:
            self._sampled_until = now

        prefills = [(request, tokens) for request, tokens in scheduled if _is_prefilling(request)]
        if sum(tokens for _, tokens in prefills) >= self._min_tokens:
            work = sum(_work_of_chunk(request, tokens) for request, tokens in prefills)
            request, tokens = prefills[0]
            self._in_flight.append(_Step(work, request, request.num_computed_tokens + tokens))

    def _take_ended_work(self) -> float:
        work = 0.0
        while self._in_flight:
            step = self._in_flight[0]
            request = step.request
            if request.num_computed_tokens - request.num_in_flight_tokens >= step.end:
                work += self._in_flight.popleft().work
            elif request.is_finished() or request.num_computed_tokens < step.end:
                self.discard()  # after an abort or a preemption, nothing shows when the step ends
            else:
                break
        return work

    def discard(self) -> None:
        """Take no sample of the steps so far, because the engine may have been idle since they ended."""
        self._in_flight.clear()


def _work_of_chunk(request: Request, tokens: int) -> float:
    return prefill_work(request.num_computed_tokens, request.num_computed_tokens + tokens)


def _is_prefilling(request: Request) -> bool:
    return bool(request.num_computed_tokens < request.num_tokens - 1)
