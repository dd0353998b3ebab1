"""Reports exact cached tokens in the OpenAI and Anthropic APIs. See docs/guides/prompt-caching.md.

    vllm serve MODEL --middleware kvtier.vllm.middleware.PromptCaching --kv-transfer-config ...

vLLM's responses lose some of what the engine knows: a batch, for example, reports one prompt's hits. So besides the
HTTP exchange, the middleware wraps the engine client's `generate`, which every endpoint calls once per prompt. A
context variable connects the two.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import json
import re
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvtier._integration.compat import check_engine
from kvtier._integration.logs import log, log_failure, use_vllm_logger
from kvtier.errors import IncompatibleError
from kvtier.vllm import handover, requirements, usage

if TYPE_CHECKING:
    from vllm.inputs import EngineInput
    from vllm.outputs import RequestOutput
    from vllm.sampling_params import SamplingParams
    from vllm.v1.engine.async_llm import AsyncLLM

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_RESPONSES = "/v1/responses"
_MESSAGES = "/v1/messages"
_PATHS = ("/v1/chat/completions", "/v1/chat/completions/batch", "/v1/completions", _RESPONSES, _MESSAGES)

_USAGE_TIMEOUT = 30.0  # seconds; the engine answers between steps
_HAS_USAGE = re.compile(rb'"usage":\s*\{')

_exchange: ContextVar[_Exchange | None] = ContextVar("kvtier_exchange", default=None)


@dataclass
class _Prompt:
    """One prompt of an HTTP request."""

    tokens: int = 0
    cached_tokens: int = 0  # that were not computed


class PromptCaching:
    """An ASGI middleware that reports exactly how many prompt tokens were cached."""

    def __init__(self, app: Callable[[Message, Receive, Send], Awaitable[None]]) -> None:
        self._app = app
        self._is_enabled: bool | None = None  # decided at the first request, when the engine exists

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        is_post = scope["type"] == "http" and scope["method"] == "POST"
        path = next((path for path in _PATHS if is_post and scope["path"].endswith(path)), "")
        if path and self._is_enabled is None:
            self._is_enabled = _wrap_engine(scope["app"])
        if not (path and self._is_enabled):
            await self._app(scope, receive, send)
            return

        exchange = _Exchange(path, receive, send)
        token = _exchange.set(exchange)
        try:
            await self._app(scope, exchange.receive, exchange.send)
        finally:
            _exchange.reset(token)


def _wrap_engine(app: Any) -> bool:
    """Intercept the server's prompts, and return whether that is possible."""
    use_vllm_logger()
    try:
        check_engine(PromptCaching, requirements.MIDDLEWARE, "vLLM releases that the connector supports")
        client = app.state.engine_client
        client.generate = _Engine(client).generate
    except Exception as e:
        log.error("responses report vLLM's own counts of cached tokens: %s", e)
        return False
    return True


def _has_connector(config: dict[str, Any]) -> bool:
    """Return whether a --kv-transfer-config has kvtier's connector, which may be inside a MultiConnector."""
    if config["kv_connector"] == "MultiConnector":
        return any(map(_has_connector, config["kv_connector_extra_config"]["connectors"]))
    return bool(config["kv_connector"] == "KvtierConnector")


def _asks_for_beam_search(body: bytes) -> bool:
    """Return whether a request uses beam search. vLLM itself judges a malformed body."""
    try:
        fields = json.loads(body)
    except (ValueError, RecursionError):
        return False
    return isinstance(fields, dict) and bool(fields.get("use_beam_search"))


def _set_usage(path: str, document: dict[str, Any], prompts: Sequence[_Prompt]) -> None:
    """Replace the cache counts in a response, or in an event of a stream, if it has usage.

    The hosted APIs count a token as written if they promise to keep it. kvtier promises nothing, so it reports none.
    """
    fields = (document.get("response") or document.get("message") or document).get("usage")
    if not fields:
        return

    if path == _MESSAGES:
        # Anthropic's three counts add up to the prompt.
        total = sum(fields.get(f"{kind}input_tokens") or 0 for kind in ("", "cache_read_", "cache_creation_"))
    else:
        total = fields["input_tokens" if path == _RESPONSES else "prompt_tokens"]

    # vLLM reports only one prompt in a batch's running usage, and after some models' tool calls.
    counted = [prompt for prompt in prompts if prompt.tokens == total][-1:] or prompts
    cached = min(sum(prompt.cached_tokens for prompt in counted), total)

    if path == _MESSAGES:
        fields.update(input_tokens=total - cached, cache_read_input_tokens=cached, cache_creation_input_tokens=0)
    else:
        details = "input_tokens_details" if path == _RESPONSES else "prompt_tokens_details"
        fields[details] = (fields.get(details) or {}) | {"cached_tokens": cached, "cache_write_tokens": 0}


class _Exchange:
    """One HTTP request and its response."""

    def __init__(self, path: str, receive: Receive, send: Send) -> None:
        self.path = path
        self.is_beam_search = False
        self.prompts: list[_Prompt] = []
        self._receive = receive
        self._send = send
        self._start: Message | None = None  # of a JSON response, until its length is known
        self._is_stream = False
        self._unsent = b""

    async def receive(self) -> Message:
        """Return the whole body at once. vLLM asks for it only after it has authenticated the client."""
        chunks = []
        while (message := await self._receive())["type"] == "http.request":
            chunks.append(message.get("body", b""))
            if not message.get("more_body"):
                body = b"".join(chunks)
                self.is_beam_search = _asks_for_beam_search(body)
                return message | {"body": body}
        return message

    async def send(self, message: Message) -> None:
        """Pass on a part of the response, with its usage corrected."""
        if message["type"] == "http.response.start" and message["status"] == 200:
            content_type = dict(message["headers"]).get(b"content-type", b"")
            self._is_stream = content_type.startswith(b"text/event-stream")
            if content_type.startswith(b"application/json"):
                self._start = message
                return
        if message["type"] != "http.response.body" or not (self._is_stream or self._start):
            await self._send(message)
            return

        self._unsent += message.get("body", b"")
        if self._start is None:
            end = self._unsent.rfind(b"\n") + 1 if message.get("more_body") else len(self._unsent)
            lines, self._unsent = self._unsent[:end].split(b"\n"), self._unsent[end:]
            await self._send(message | {"body": b"\n".join(map(self._correct, lines))})
        elif not message.get("more_body"):
            body = self._correct(self._unsent)
            headers = [header for header in self._start["headers"] if header[0] != b"content-length"]
            await self._send(self._start | {"headers": [*headers, (b"content-length", b"%d" % len(body))]})
            await self._send(message | {"body": body})

    def _correct(self, data: bytes) -> bytes:
        """Correct a JSON document, or a line of a stream."""
        if not _HAS_USAGE.search(data):
            return data
        try:
            start = data.index(b"{")
            document = json.loads(data[start:])
            _set_usage(self.path, document, self.prompts)
            return data[:start] + json.dumps(document, separators=(",", ":")).encode()
        except Exception as e:  # this must not fail the request
            log_failure("reporting usage", e)
            return data


class _Engine:
    """Collects the cached tokens of each prompt."""

    def __init__(self, client: AsyncLLM) -> None:
        """Raises IncompatibleError if the engine lacks the connector."""
        transfer = client.vllm_config.kv_transfer_config
        if transfer is None or not _has_connector(vars(transfer)):
            raise IncompatibleError("the middleware needs KvtierConnector in --kv-transfer-config")

        self._generate: Callable[..., AsyncGenerator[RequestOutput, None]] = client.generate
        self._ask_cores = functools.partial(client.engine_core.call_utility_all_async, usage.METHOD)

    def generate(
        self, prompt: EngineInput, sampling_params: SamplingParams, *args: Any, **kwargs: Any
    ) -> AsyncGenerator[RequestOutput, None]:
        """Replace AsyncLLM.generate. A beam search calls that for every token, so only its first call counts."""
        exchange = _exchange.get()
        if exchange is None or (exchange.is_beam_search and exchange.prompts):
            return self._generate(prompt, sampling_params, *args, **kwargs)

        counts = _Prompt()
        exchange.prompts.append(counts)
        sampling = copy.copy(sampling_params)
        return self._run(counts, sampling, lambda: self._generate(prompt, sampling, *args, **kwargs))

    async def _run(
        self, counts: _Prompt, sampling: SamplingParams, generate: Callable[[], AsyncGenerator[RequestOutput, None]]
    ) -> AsyncGenerator[RequestOutput, None]:
        """Pass on a prompt's outputs with their cached tokens corrected, and keep counts up to date."""
        extra = sampling.extra_args = dict(sampling.extra_args or {})
        params = {}
        if isinstance(extra.get("kv_transfer_params"), dict):
            params = extra["kv_transfer_params"] = dict(extra["kv_transfer_params"])

        # vLLM would believe any count in a handover. Here it can only lower the engine's own.
        max_cached = params.pop(handover.REMOTE_CACHED_TOKENS, None)

        ticket = uuid.uuid4().hex
        has_samples = sampling.n > 1
        if has_samples:
            extra[usage.KEY] = ticket

        async with contextlib.aclosing(generate()) as outputs:
            async for output in outputs:
                cached = output.num_cached_tokens or 0
                if output.finished and has_samples:
                    cached = await self._fewest_cached_tokens(ticket, default=cached)
                if isinstance(max_cached, int) and max_cached >= 0:
                    cached = min(cached, max_cached)

                # vLLM builds stored and background responses from these, and a decode engine reads the handover.
                output.num_cached_tokens = cached
                output.num_cache_creation_tokens = 0
                if handover.REMOTE_CACHED_TOKENS in (output.kv_transfer_params or {}):
                    output.kv_transfer_params[handover.REMOTE_CACHED_TOKENS] = cached

                counts.tokens = len(output.prompt_token_ids or ())
                counts.cached_tokens = cached
                yield output

    async def _fewest_cached_tokens(self, ticket: str, default: int) -> int:
        """Return the count of a prompt whose samples have ended, or default if no engine core knows it."""
        try:
            answers = await asyncio.wait_for(self._ask_cores(ticket), _USAGE_TIMEOUT)
        except Exception as e:  # this must not fail the request
            log_failure("reporting usage", e)
            return default

        # Samples can run on several data-parallel ranks.
        return min((tokens for tokens in answers if tokens is not None), default=default)
