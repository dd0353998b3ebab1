"""Measures the engine's prefill rate, which decides how long a load may take."""

from __future__ import annotations

_MIN_TIMEOUT = 2.0  # seconds
_MAX_TIMEOUT = 60.0
_ASSUMED_RATE = 1000.0  # tokens per second before the first sample; low, so that a restarted engine loads
_MIN_SAMPLE_TOKENS = 256  # a shorter prefill mostly measures the overhead of a step
_DECAY = 0.9  # weight of the earlier samples at each new one


class PrefillRate:
    """A moving average of the rate at which one request is prefilled, beside the engine's other work."""

    def __init__(self, configured: float) -> None:
        """configured is the prefill_rate setting, which replaces the measurement unless it is 0."""
        self._configured = configured
        self._tokens = 0.0
        self._seconds = 0.0

    def record(self, tokens: int, seconds: float) -> None:
        """Add a request's computed prompt tokens, and the time from its first step to its first token."""
        if tokens >= _MIN_SAMPLE_TOKENS and seconds > 0:
            self._tokens = _DECAY * self._tokens + tokens
            self._seconds = _DECAY * self._seconds + seconds

    @property
    def is_known(self) -> bool:
        """Whether tokens_per_second is configured or measured, rather than assumed."""
        return bool(self._configured or self._seconds)

    @property
    def tokens_per_second(self) -> float:
        return self._configured or (self._tokens / self._seconds if self._seconds else _ASSUMED_RATE)

    def load_timeout(self, tokens: int, has_lifetime: bool = False) -> float:
        """Return the seconds after which computing the tokens would have been faster than loading them."""
        if has_lifetime:  # the client was promised a hit
            return _MAX_TIMEOUT
        return min(max(tokens / self.tokens_per_second, _MIN_TIMEOUT), _MAX_TIMEOUT)
