"""Tells the middleware, in vLLM's API server, how many tokens were cached for a prompt with several samples.

The samples are separate requests, and the later ones hit on the first one's blocks. So the prompt's count is the lowest
of theirs, but vLLM 0.32 reports that of the latest output. The middleware therefore puts a random ticket into the
prompt's sampling parameters, and afterwards calls the engine core's METHOD with that ticket.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request

KEY = "kvtier_usage"  # of the ticket in extra_args
METHOD = "kvtier_usage"

_MAX_TICKET_LENGTH = 64  # characters
_MAX_TICKETS = 16_384


class CachedTokens:
    """The fewest cached tokens among the samples of each recent ticket. Used only on the scheduler thread.

    A client can forge a ticket, because vLLM's /inference/v1/generate accepts any extra_args. It cannot guess the
    tickets of other clients, so it changes only its own count.
    """

    def __init__(self) -> None:
        self._fewest: OrderedDict[str, int] = OrderedDict()  # least recently recorded first

    def record(self, request: Request, tokens: int) -> None:
        """Record the cached tokens of a request whose whole prompt has been scheduled, if it has a ticket."""
        extra_args = (request.sampling_params and request.sampling_params.extra_args) or {}
        ticket = extra_args.get(KEY)
        if not isinstance(ticket, str) or len(ticket) > _MAX_TICKET_LENGTH:
            return

        earlier = self._fewest.pop(ticket, tokens)
        self._fewest[ticket] = min(earlier, tokens)
        if len(self._fewest) > _MAX_TICKETS:
            self._fewest.popitem(last=False)

    def fewest(self, ticket: str) -> int | None:
        """Return a ticket's count, or None if another engine has served it."""
        return self._fewest.get(ticket)
