"""Measures the engine's total prefill throughput, against which a load is weighed."""

from __future__ import annotations

import math

_MIN_TIMEOUT = 2.0  # seconds
_MAX_TIMEOUT = 60.0
_ASSUMED_RATE = 1000.0  # tokens per second before the first sample; low, so that a restarted engine loads
_TYPICAL_RATE = 10_000.0
MIN_SAMPLE_TOKENS = 256  # a shorter prefill mostly measures the overhead of a step
_MEMORY = 30.0  # seconds of prefill after which a sample's weight has fallen to 1/e
_MAX_SLOWDOWN = 4  # of a sample against the average; a slower one probably includes a pause of the engine


class PrefillRate:
    """A moving average of the tokens that the engine prefills per second, for all requests together.

    Tokens are counted as by `admission.prefill_work`, so the rate is that of short prompts whatever the traffic.

    The scheduler thread records samples, and any thread may read the rate.
    """

    def __init__(self, configured: float) -> None:
        """configured is the prefill_rate setting, which replaces the measurement unless it is 0."""
        self._configured = configured
        self._measured = 0.0
        self._tokens = 0.0
        self._seconds = 0.0

    def record(self, tokens: float, seconds: float) -> None:
        """Add prefilled tokens, and the time that the engine has spent on their steps."""
        decay = 1.0
        if self._measured:
            seconds = min(seconds, _MAX_SLOWDOWN * tokens / self._measured)
            decay = math.exp(-seconds / _MEMORY)
        self._tokens = decay * self._tokens + tokens
        self._seconds = decay * self._seconds + seconds

        has_enough_tokens = self._measured or self._tokens >= MIN_SAMPLE_TOKENS
        if has_enough_tokens and self._seconds:
            self._measured = self._tokens / self._seconds

    @property
    def is_known(self) -> bool:
        """Whether tokens_per_second is configured or measured, rather than assumed."""
        return bool(self._configured or self._measured)

    @property
    def tokens_per_second(self) -> float:
        return self._configured or self._measured or _ASSUMED_RATE

    @property
    def for_ordering(self) -> float:
        """The tokens per second by which loads are ordered. Unlike a decision, that gains nothing from a low guess."""
        return self.tokens_per_second if self.is_known else _TYPICAL_RATE

    def load_timeout(self, tokens: float) -> float:
        """Return the seconds after which computing the tokens would have been faster, for a wait without a forecast."""
        return min(max(tokens / self.tokens_per_second, _MIN_TIMEOUT), _MAX_TIMEOUT)
