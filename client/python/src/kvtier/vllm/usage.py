"""What the middleware, in vLLM's API server, and the connector, in its engine core, tell each other.

The middleware puts a Ticket into a prompt's sampling parameters. The connector returns its Usage with the
last output. That lacks it if the node has not answered yet, or if the API server ends the request at a
stop string. The middleware then calls the engine core's METHOD with the ticket's ID.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from kvtier._integration.logs import log_failure

KEY = "kvtier_usage"  # of a Ticket in extra_args, and of a Usage in a response's kv_transfer_params
METHOD = "kvtier_usage"

_MAX_TICKET_ID = 64  # characters


@dataclass(frozen=True)
class Ticket:
    """Names a prompt, whose n samples are separate requests.

    A client can forge one, because vLLM's /inference/v1/generate accepts any extra_args. That gets it no more than
    the request field kvtier.lifetime does, and the IDs of other clients' tickets are random.
    """

    id: str
    lifetime: float  # seconds; 0 for none
    tokens: int | None = None  # before the last cache breakpoint; None for the whole prompt

    @classmethod
    def parse(cls, value: Any) -> Ticket | None:
        """Return the Ticket that value is the dictionary of, or None."""
        if not isinstance(value, dict):
            return None

        name, lifetime, tokens = value.get("id", ""), value.get("lifetime", ""), value.get("tokens")
        has_name = isinstance(name, str) and 0 < len(name) <= _MAX_TICKET_ID
        has_lifetime = type(lifetime) in (int, float) and 0 <= lifetime < math.inf
        has_end = tokens is None or (type(tokens) is int and tokens >= 0)
        return cls(name, lifetime, tokens) if has_name and has_lifetime and has_end else None


@dataclass
class Usage:
    """One prompt's use of the cache."""

    read_tokens: int = 0  # not computed
    audited_tokens: int = 0  # stored, but computed for an audit
    granted_tokens: int = 0  # from the prompt's start, so they overlap the others
    lifetime: float = 0.0  # of the grant

    @property
    def written_tokens(self) -> int:
        return max(self.granted_tokens - self.read_tokens - self.audited_tokens, 0)

    @classmethod
    def parse(cls, value: Any) -> Usage | None:
        """Return the Usage that value is the dictionary of, or None."""
        match value:
            case {
                "read_tokens": int(read),
                "audited_tokens": int(audited),
                "granted_tokens": int(granted),
                "lifetime": int(lifetime) | float(lifetime),
            } if min(read, audited, granted) >= 0 and 0 <= lifetime < math.inf:
                return cls(read, audited, granted, lifetime)
        return None


def lifetime_param(params: Any) -> float | None:
    """Return kvtier.lifetime of a request's kv_transfer_params. An invalid one is logged and ignored."""
    match params:
        case {"kvtier": {"lifetime": lifetime}}:
            if type(lifetime) in (int, float) and 0 <= lifetime < 1e9:
                return float(lifetime)
            log_failure("reading a lifetime", "request field kvtier.lifetime is invalid, want a number of seconds")
    return None
