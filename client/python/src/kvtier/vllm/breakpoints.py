"""Finds the token at which a cache breakpoint lies.

Only the chat template knows where a block of a request ends up. So vLLM renders the request again with a
marker at the end of that block, and the breakpoint is where the two prompts begin to differ.
"""

from __future__ import annotations

import asyncio
import importlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvtier.errors import NotFoundError

if TYPE_CHECKING:
    from vllm.entrypoints.scale_out.render.serving import ServingRender

_MARKER = "~~"

# The fields that can hold the end of a message, block or tool, in the reverse order of their rendering.
_FIELDS = (
    *("tool_calls", "function", "input_schema", "parameters", "arguments", "input"),
    *("output", "content", "text", "thinking", "description"),
)


@dataclass(frozen=True)
class _Api:
    """How vLLM renders one API's requests. Those methods leave the cache of multimodal inputs alone."""

    protocol: str
    request: str
    method: str
    text_type: str  # of a text block


_APIS = {
    "/v1/chat/completions": _Api(
        "vllm.entrypoints.openai.chat_completion.protocol", "ChatCompletionRequest", "render_chat_request", "text"
    ),
    "/v1/responses": _Api(
        "vllm.entrypoints.openai.responses.protocol", "ResponsesRequest", "render_responses_request", "input_text"
    ),
    "/v1/messages": _Api(
        "vllm.entrypoints.anthropic.protocol", "AnthropicMessagesRequest", "render_messages_request", "text"
    ),
}


@dataclass(eq=False)
class Breakpoint:
    """The end of siblings[index], which is a tool, message or block within body."""

    body: dict[str, Any]
    siblings: list[Any]
    index: int
    _marked_tokens: Sequence[int] | None = None

    async def find(self, renderer: ServingRender, path: str, tokens: Sequence[int]) -> int:
        """Return how many of a prompt's tokens precede the breakpoint. The first call modifies the body.

        Args:
            renderer: vLLM's ServingRender, which tokenizes on its own threads.
            path: The request's endpoint.
            tokens: The prompt that vLLM has made of the request.

        Raises:
            NotFoundError: vLLM cannot render the request again, or the block is not in the prompt.
        """
        if path not in _APIS:
            raise NotFoundError(f"{path} has no breakpoints within a prompt")
        if self._marked_tokens is None:
            request = await asyncio.to_thread(self._marked_request, _APIS[path])
            rendered = await getattr(renderer, _APIS[path].method)(request)
            if not hasattr(rendered, "token_ids"):
                raise NotFoundError(f"vLLM cannot render the request again: {rendered.error.message}")
            self._marked_tokens = rendered.token_ids
        return await asyncio.to_thread(_first_difference, tokens, self._marked_tokens)

    def _marked_request(self, api: _Api) -> Any:
        # The hosted APIs cache the tools before the system prompt, but many templates render them after it. So
        # keep both, and replace the conversation.
        section = "input" if "input" in self.body else "messages"
        kept = self._messages_up_to_system_end(self.body[section]) if self.body.get("tools") else None
        if kept is None:
            add_marker(self.siblings, self.index, api.text_type)
        else:
            self.body[section] = [*kept, {"role": "user", "content": _MARKER}]

        # vLLM renders no beam search. A validation error would put the prompt into the log.
        body = {name: value for name, value in self.body.items() if name not in ("min_tokens", "use_beam_search")}
        try:
            request = getattr(importlib.import_module(api.protocol), api.request).model_validate(body)
        except ValueError:
            raise NotFoundError("vLLM rejects the request with a marker at the breakpoint") from None

        # The marker must not push the prompt and its reply beyond the context.
        limits = ("max_tokens", "max_completion_tokens", "max_output_tokens")
        return request.model_copy(update={name: 1 for name in limits if name in body})

    def _messages_up_to_system_end(self, messages: Any) -> list[Any] | None:
        """Return the messages before the breakpoint if it ends the system prompt, and otherwise None."""
        is_last = self.index == len(self.siblings) - 1
        if self.siblings is self.body.get("system"):
            return [] if is_last else None

        for count, message in enumerate(messages, 1):
            if not isinstance(message, dict) or message.get("role") not in ("system", "developer"):
                break
            if message is self.siblings[self.index] or (is_last and message.get("content") is self.siblings):
                return list(messages[:count])
        return None


def add_marker(siblings: list[Any], index: int, text_type: str) -> None:
    """Append a marker to siblings[index]. Media, which has no text, gets a text block of text_type after it."""
    item = siblings[index]
    name = next((name for name in _FIELDS if item.get(name) not in (None, [])), None)
    if name is None:
        siblings.insert(index + 1, {"type": text_type, "text": _MARKER})
    elif name == "function":
        add_marker([item[name]], 0, text_type)
    elif isinstance(item[name], list):
        add_marker(item[name], len(item[name]) - 1, text_type)
    elif isinstance(item[name], dict):
        item[name][_MARKER] = _MARKER
    elif name == "arguments":
        item[name] = json.dumps(json.loads(item[name] or "{}") | {_MARKER: _MARKER})
    else:
        item[name] += _MARKER


def _first_difference(tokens: Sequence[int], marked: Sequence[int]) -> int:
    if list(tokens) == list(marked):
        raise NotFoundError("the chat template does not render the block that has the breakpoint")
    return next((i for i, (a, b) in enumerate(zip(tokens, marked, strict=False)) if a != b), len(tokens))
