"""Keeps a batch job's loads from taking the turn of urgent requests that have yet to arrive.

vLLM serves every request that has begun a load before any queued one, whatever their priorities. A load takes nothing
from a step's token budget, so vLLM would begin as many as its KV cache holds. An urgent request would then wait for the
rest of all their prompts, although without a cache it would wait for only one.

So if vLLM schedules by priority, **a load begins only while the earlier ones have less than a few steps of prefill
left.** Otherwise it is refused its blocks, and vLLM stops there as it does when a step is full. Its prefetch goes on.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request

_MAX_STEPS = 3  # with fewer, the GPUs would idle more often while the next loads are copied


@dataclass
class _Begun:
    rank: int
    is_slow: bool  # it still waits for a disk or a peer


class LoadPacer:
    """The requests that have begun a load, and have not run since. Used only on the scheduler thread."""

    def __init__(self, max_step_tokens: int) -> None:
        self._max_tokens = _MAX_STEPS * max_step_tokens
        self._begun: dict[Request, _Begun] = {}

    def on_load_started(self, request: Request, rank: int, in_memory: bool) -> None:
        self._begun[request] = _Begun(rank, is_slow=not in_memory)

    def on_load_finished(self, request: Request) -> None:
        if request in self._begun:
            self._begun[request].is_slow = False

    def forget(self, request: Request) -> None:
        """Stop counting a request that is about to run, or that has ended."""
        self._begun.pop(request, None)

    def must_wait(self, request: Request, rank: int, in_memory: bool) -> bool:
        """Return whether a request's load may not begin in this step."""
        tokens = 0
        for other, begun in self._begun.items():
            # Count only the requests that would run before this one. One with another adapter may lack a slot, and one
            # whose load has failed or was undone has no computed tokens.
            is_overtaken = begun.rank > rank or (begun.is_slow and in_memory)
            is_competing = other.num_computed_tokens > 0 and other.lora_request == request.lora_request
            if is_competing and not is_overtaken:
                tokens += other.num_tokens - other.num_computed_tokens
        return tokens >= self._max_tokens
