"""The cache fields in requests and responses of the OpenAI and Anthropic APIs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from kvtier.vllm.usage import Usage

RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
PATHS = ("/v1/chat/completions", "/v1/chat/completions/batch", "/v1/completions", RESPONSES, MESSAGES)

_UNITS = {"s": 1, "m": 60, "h": 3600}
_SHORT_TTL = 300  # Anthropic's default, and OpenAI's in_memory
_OPENAI_TTL = 1800
_CONTAINERS = ("system", "tools", "messages", "input", "content", "output")  # lists of blocks

Prompt = tuple[int, Usage]  # its tokens, and their use of the cache


def seconds(ttl: Any) -> int | None:
    """Return the value of a TTL such as "5m", or None if it is malformed."""
    match = re.fullmatch(r"([0-9]{1,6})([smh])", ttl) if isinstance(ttl, str) else None
    return int(match[1]) * _UNITS[match[2]] if match else None


def requested_lifetime(body: dict[str, Any]) -> int | None:
    """Return the longest lifetime that a request asks for: None if it does not say, and 0 if it declines."""
    lifetimes = []
    request_ttl: int | None = _OPENAI_TTL

    # OpenAI has replaced the retention with the options.
    options, retention = body.get("prompt_cache_options"), body.get("prompt_cache_retention")
    if isinstance(options, dict):
        request_ttl = _ttl(options, _OPENAI_TTL)
        lifetimes.append(0 if options.get("mode") == "explicit" else request_ttl)
    else:
        lifetimes.append(_SHORT_TTL if retention in ("in_memory", "in-memory") else seconds(retention))

    for block in _blocks(body):
        if isinstance(control := block.get("cache_control"), dict) and control.get("type") == "ephemeral":
            lifetimes.append(_ttl(control, _SHORT_TTL))
        if isinstance(point := block.get("prompt_cache_breakpoint"), dict):
            lifetimes.append(_ttl(point, request_ttl))
    return max((lifetime for lifetime in lifetimes if lifetime is not None), default=None)


def _ttl(fields: dict[str, Any], default: int | None) -> int | None:
    return default if fields.get("ttl") is None else seconds(fields["ttl"])


def _blocks(body: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a request, and its messages, tools and content blocks. Schemas and tool arguments are only data."""
    pending: list[Any] = [body]
    while pending:
        item = pending.pop()
        if isinstance(item, list):
            pending += item
        elif isinstance(item, dict):
            yield item
            pending += (item[name] for name in _CONTAINERS if isinstance(item.get(name), list))


def set_usage(path: str, document: dict[str, Any], prompts: Sequence[Prompt]) -> None:
    """Replace the cache counts in a response, or in an event of a stream, if it has usage."""
    fields = (document.get("response") or document.get("message") or document).get("usage")
    if not fields:
        return

    if path == MESSAGES:
        # Anthropic's three counts add up to the prompt.
        total = sum(fields.get(f"{kind}input_tokens") or 0 for kind in ("", "cache_read_", "cache_creation_"))
        read, written, long = _count(prompts, total, _UNITS["h"])
        fields.update(
            input_tokens=total - read - written, cache_read_input_tokens=read, cache_creation_input_tokens=written
        )
        if document.get("type") != "message_start":  # the SDK would keep these zeros
            fields["cache_creation"] = {"ephemeral_5m_input_tokens": written - long, "ephemeral_1h_input_tokens": long}
    elif path == RESPONSES:
        read, written, long = _count(prompts, fields["input_tokens"], 12 * _UNITS["h"])
        by_ttl = {"ttl_30m_tokens": written - long, "ttl_12h_tokens": long}
        counts = {"cached_tokens": read, "cache_write_tokens": written, "cache_write_tokens_details": by_ttl}
        fields["input_tokens_details"] = (fields.get("input_tokens_details") or {}) | counts
    else:
        read, written, _ = _count(prompts, fields["prompt_tokens"], 0)
        counts = {"cached_tokens": read, "cache_write_tokens": written, "created_cache_tokens": written}
        fields["prompt_tokens_details"] = (fields.get("prompt_tokens_details") or {}) | counts


def _count(prompts: Sequence[Prompt], total: int, long_lifetime: float) -> tuple[int, int, int]:
    """Return how many of total prompt tokens were read, written, and written for at least long_lifetime."""
    # vLLM reports only one prompt in a batch's running usage, and after some models' tool calls.
    usages = [usage for tokens, usage in prompts if tokens == total][-1:] or [usage for _, usage in prompts]
    read = min(sum(usage.read_tokens for usage in usages), total)
    written = min(sum(usage.written_tokens for usage in usages), total - read)
    long = sum(usage.written_tokens for usage in usages if usage.lifetime >= long_lifetime)
    return read, written, min(long, written)
