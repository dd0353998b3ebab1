"""The cache fields in requests and responses of the OpenAI and Anthropic APIs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from kvtier.vllm.breakpoints import Breakpoint
from kvtier.vllm.usage import Usage

RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
PATHS = ("/v1/chat/completions", "/v1/chat/completions/batch", "/v1/completions", RESPONSES, MESSAGES)

_UNITS = {"s": 1, "m": 60, "h": 3600}
_ANTHROPIC_TTL = 300
_OPENAI_TTL = 1800
_MESSAGES = ("messages", "input")
_SECTIONS = ("tools", "system", *_MESSAGES)  # of a request, in the order in which the hosted APIs cache them
_BLOCKS = ("content", "output", "tool_calls")  # lists within a message or block
_MAX_ITEMS = 20_000  # searched for a breakpoint, on the event loop

Prompt = tuple[int, Usage]  # its tokens, and their use of the cache


@dataclass(frozen=True)
class CacheRequest:
    """What a request's cache fields ask for."""

    lifetime: int | None = None  # seconds; 0 for none, and None if the operator's default applies
    end: Breakpoint | None = None  # None for the whole prompt


def seconds(ttl: Any) -> int | None:
    """Return the value of a TTL such as "5m", or None if it is malformed."""
    match = re.fullmatch(r"([0-9]{1,6})([smh])", ttl) if isinstance(ttl, str) else None
    return int(match[1]) * _UNITS[match[2]] if match else None


def read_cache_fields(path: str, body: dict[str, Any]) -> CacheRequest:
    """Return what a request asks for. As at the hosted APIs, its last breakpoint decides."""
    options = body.get("prompt_cache_options")
    options_ttl = _ttl(options, _OPENAI_TTL) if isinstance(options, dict) else _OPENAI_TTL
    is_explicit = isinstance(options, dict) and options.get("mode") == "explicit"

    # An implicit breakpoint ends the prompt. OpenAI has one unless the mode is explicit.
    implicit_ttl = _control_ttl(body)
    if implicit_ttl is None and isinstance(options, dict) and not is_explicit:
        implicit_ttl = options_ttl

    for visited, (siblings, index, ends_prompt) in enumerate(_items_from_the_end(body)):
        if implicit_ttl is not None and not ends_prompt:
            break
        if visited == _MAX_ITEMS:
            return CacheRequest(implicit_ttl or 0)
        if not isinstance(item := siblings[index], dict):
            continue

        ttl = _control_ttl(item)
        if ttl is None and isinstance(point := item.get("prompt_cache_breakpoint"), dict):
            if not (is_explicit or ends_prompt):
                return CacheRequest(options_ttl or 0)
            ttl = _ttl(point, options_ttl)
        if ttl is not None:
            return CacheRequest(ttl, None if ends_prompt else Breakpoint(body, siblings, index))

    # The retention is a maximum. A grant would take an in_memory prompt to the disks and the object store.
    declines = is_explicit or path == MESSAGES or body.get("prompt_cache_retention") in ("in_memory", "in-memory")
    return CacheRequest(0 if implicit_ttl is None and declines else implicit_ttl)


def _ttl(fields: dict[str, Any], default: int | None) -> int | None:
    return default if fields.get("ttl") is None else seconds(fields["ttl"])


def _control_ttl(item: dict[str, Any]) -> int | None:
    """Return the TTL of Anthropic's cache_control, or None if there is no valid one."""
    control = item.get("cache_control")
    return _ttl(control, _ANTHROPIC_TTL) if isinstance(control, dict) and control.get("type") == "ephemeral" else None


def _items_from_the_end(body: dict[str, Any]) -> Iterator[tuple[list[Any], int, bool]]:
    """Yield each message, block and tool as its list, its index, and whether it ends the last message.

    They come in the reverse order of their ends. Schemas and tool arguments are only data.
    """
    pending = [(body[name], len(body[name]) - 1, name in _MESSAGES) for name in _SECTIONS if _has_list(body, name)]
    while pending:
        siblings, index, ends_prompt = pending.pop()
        yield siblings, index, ends_prompt

        item = siblings[index]
        if index > 0:
            pending.append((siblings, index - 1, False))
        if isinstance(item, list) and item:  # a conversation of a batch, which does not end the others
            pending.append((item, len(item) - 1, ends_prompt and len(siblings) == 1))
        elif isinstance(item, dict):
            pending += ((item[name], len(item[name]) - 1, ends_prompt) for name in _BLOCKS if _has_list(item, name))


def _has_list(fields: dict[str, Any], name: str) -> bool:
    return isinstance(fields.get(name), list) and len(fields[name]) > 0


def set_usage(path: str, document: dict[str, Any], prompts: Sequence[Prompt]) -> None:
    """Replace the cache counts in a response, or in an event of a stream, if it has usage."""
    fields = (document.get("response") or document.get("message") or document).get("usage")
    if not fields:
        return

    if path == MESSAGES:
        # Anthropic's three counts add up to the prompt.
        total = sum(fields.get(f"{kind}input_tokens") or 0 for kind in ("", "cache_read_", "cache_creation_"))
    else:
        total = fields["input_tokens" if path == RESPONSES else "prompt_tokens"]

    # vLLM reports only one prompt in a batch's running usage, and after some models' tool calls.
    usages = [usage for tokens, usage in prompts if tokens == total][-1:] or [usage for _, usage in prompts]
    read = min(sum(usage.read_tokens for usage in usages), total)
    written = min(sum(usage.written_tokens for usage in usages), total - read)

    # The grant is not known at the start of a stream, and Anthropic's SDK would keep those zeros.
    is_start = document.get("type") == "message_start"
    if not is_start:
        fields["kvtier_granted_tokens"] = min(sum(usage.granted_tokens for usage in usages), total)
        fields["kvtier_granted_seconds"] = int(min((usage.lifetime for usage in usages if usage.lifetime), default=0))

    def written_for(lifetime: int) -> int:
        """Return the writes that were granted at least this long."""
        return min(sum(usage.written_tokens for usage in usages if usage.lifetime >= lifetime), written)

    if path == MESSAGES:
        fields.update(
            input_tokens=total - read - written, cache_read_input_tokens=read, cache_creation_input_tokens=written
        )
        if not is_start:
            long = written_for(_UNITS["h"])
            short = written_for(_ANTHROPIC_TTL) - long
            fields["cache_creation"] = {"ephemeral_5m_input_tokens": short, "ephemeral_1h_input_tokens": long}
    elif path == RESPONSES:
        long = written_for(12 * _UNITS["h"])
        by_ttl = {"ttl_30m_tokens": written_for(_OPENAI_TTL) - long, "ttl_12h_tokens": long}
        counts = {"cached_tokens": read, "cache_write_tokens": written, "cache_write_tokens_details": by_ttl}
        fields["input_tokens_details"] = (fields.get("input_tokens_details") or {}) | counts
    else:
        counts = {"cached_tokens": read, "cache_write_tokens": written, "created_cache_tokens": written}
        fields["prompt_tokens_details"] = (fields.get("prompt_tokens_details") or {}) | counts
