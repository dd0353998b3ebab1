"""Prompt caching for unmodified OpenAI and Anthropic clients. See docs/guides/prompt-caching.md.

    vllm serve MODEL --middleware kvtier.vllm.middleware.PromptCaching --kv-transfer-config ...

vLLM's responses lose most of what the engine knows: a batch reports one prompt's hits, and streams omit
kv_transfer_params. So besides the HTTP exchange, the middleware wraps the engine client's `generate`, which
every endpoint calls once per prompt. A context variable connects the two.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import json
import re
import uuid
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextvars import ContextVar
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from kvtier._integration.compat import check_engine
from kvtier._integration.logs import log, log_failure, use_vllm_logger
from kvtier._integration.settings import Options
from kvtier.errors import IncompatibleError
from kvtier.vllm import apis, handover, requirements, usage
from kvtier.vllm.usage import Ticket, Usage

if TYPE_CHECKING:
    from vllm.entrypoints.scale_out.render.serving import ServingRender
    from vllm.inputs import EngineInput
    from vllm.outputs import RequestOutput
    from vllm.sampling_params import SamplingParams
    from vllm.v1.engine.async_llm import AsyncLLM

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

_USAGE_TIMEOUT = 30.0  # seconds; the engine answers between steps, and its calls to the node have their own limits
_RENDER_TIMEOUT = 30.0  # seconds
_HAS_USAGE = re.compile(rb'"usage":\s*\{')
_ID = re.compile(rb'"id":\s*"([\w-]{1,200})"')
_MAX_RESPONSES = 16_384  # whose usage is remembered

_exchange: ContextVar[_Exchange | None] = ContextVar("kvtier_exchange", default=None)


class PromptCaching:
    """An ASGI middleware that turns requests' cache fields into grants, and reports exact usage."""

    def __init__(self, app: Callable[[Message, Receive, Send], Awaitable[None]]) -> None:
        self._app = app
        self._is_enabled: bool | None = None  # decided at the first request, when the engine exists
        self._responses: OrderedDict[str, dict[str, apis.Prompt]] = OrderedDict()  # the prompts of each, by its ID

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        is_post = scope["type"] == "http" and scope["method"] == "POST"
        path = next((path for path in apis.PATHS if is_post and scope["path"].endswith(path)), "")

        # A background response has its usage only when it is retrieved.
        endpoint, _, name = scope.get("path", "").rpartition("/")
        stored = self._responses.get(name) if endpoint.endswith(apis.RESPONSES) else None
        if stored is not None:
            path = apis.RESPONSES

        if path and self._is_enabled is None:
            self._is_enabled = _wrap_engine(scope["app"])
        if not (path and self._is_enabled):
            await self._app(scope, receive, send)
            return

        exchange = _Exchange(path, receive, send)
        if stored is not None:
            exchange.prompts = stored
        token = _exchange.set(exchange)
        try:
            await self._app(scope, exchange.receive, exchange.send)
        finally:
            _exchange.reset(token)
            if exchange.response_id:
                self._responses[exchange.response_id] = exchange.prompts
                if len(self._responses) > _MAX_RESPONSES:
                    self._responses.popitem(last=False)


def _wrap_engine(app: Any) -> bool:
    """Intercept the server's prompts, and return whether that is possible."""
    use_vllm_logger()
    try:
        check_engine(PromptCaching, requirements.MIDDLEWARE, "vLLM releases that the connector supports")
        client = app.state.engine_client
        client.generate = _Engine(client, getattr(app.state, "serving_render", None)).generate
    except Exception as e:
        log.error("requests get no lifetimes, and usage is vLLM's own: %s", e)
        return False
    return True


def _find_connector(config: dict[str, Any]) -> dict[str, Any] | None:
    """Return kvtier's part of a --kv-transfer-config, which may be inside a MultiConnector."""
    if config["kv_connector"] == "MultiConnector":
        return next(filter(None, map(_find_connector, config["kv_connector_extra_config"]["connectors"])), None)
    return config if config["kv_connector"] == "KvtierConnector" else None


class _Exchange:
    """One HTTP request and its response."""

    def __init__(self, path: str, receive: Receive, send: Send) -> None:
        self.path = path
        self.asked = apis.CacheRequest()
        self.is_beam_search = False
        self.has_generated = False
        self.response_id = ""  # only in the Responses API
        self.prompts: dict[str, apis.Prompt] = {}  # by ticket
        self._receive = receive
        self._send = send
        self._hidden_ttl = ""
        self._start: Message | None = None  # of a JSON response, until its length is known
        self._is_stream = False
        self._unsent = b""

    async def receive(self) -> Message:
        """Return the whole body at once. vLLM asks for it only after it has authenticated the client."""
        chunks = []
        while (message := await self._receive())["type"] == "http.request":
            chunks.append(message.get("body", b""))
            if not message.get("more_body"):
                return message | {"body": self._read_request(b"".join(chunks))}
        return message

    def _read_request(self, data: bytes) -> bytes:
        """Note a request's cache fields, and return the body for vLLM, which also judges malformed ones."""
        try:
            body = json.loads(data)
        except (ValueError, RecursionError):
            return data
        if not isinstance(body, dict):
            return data

        self.asked = apis.read_cache_fields(self.path, body)
        self.is_beam_search = bool(body.get("use_beam_search"))

        # vLLM 0.36 would reject OpenAI's "12h".
        options = body.get("prompt_cache_options")
        if self.path == apis.RESPONSES and isinstance(options, dict) and apis.seconds(options.get("ttl")):
            self._hidden_ttl = options.pop("ttl")
            return json.dumps(body).encode()
        return data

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
        if self.path == apis.RESPONSES and not self.response_id and (match := _ID.search(data)):
            self.response_id = match[1].decode()
        if not _HAS_USAGE.search(data):
            return data
        try:
            start = data.index(b"{")
            document = json.loads(data[start:])
            apis.set_usage(self.path, document, list(self.prompts.values()))
            if self._hidden_ttl and (options := document.get("response", document).get("prompt_cache_options")):
                options["ttl"] = self._hidden_ttl
            return data[:start] + json.dumps(document, separators=(",", ":")).encode()
        except Exception as e:  # this must not fail the request
            log_failure("reporting usage", e)
            return data


class _Engine:
    """Gives prompts their tickets, and collects their usage."""

    def __init__(self, client: AsyncLLM, renderer: ServingRender) -> None:
        """Raises IncompatibleError if the engine lacks the connector."""
        transfer = client.vllm_config.kv_transfer_config
        connector = _find_connector(vars(transfer)) if transfer is not None else None
        if connector is None:
            raise IncompatibleError("the middleware needs KvtierConnector in --kv-transfer-config")

        options = Options(connector.get("kv_connector_extra_config") or {}, "kv_connector_extra_config", "kvtier.")
        self._default_lifetime = options.number("default_lifetime", 0)
        self._grants_lifetimes = options.number("max_lifetime", 1) > 0
        self._renderer = renderer
        self._only_decodes = connector["kv_role"] == "kv_consumer"
        self._generate: Callable[..., AsyncGenerator[RequestOutput, None]] = client.generate
        self._ask_cores = functools.partial(client.engine_core.call_utility_all_async, usage.METHOD)

    def generate(
        self, prompt: EngineInput, sampling_params: SamplingParams, *args: Any, **kwargs: Any
    ) -> AsyncGenerator[RequestOutput, None]:
        """Replace AsyncLLM.generate. A beam search calls that for every token, so only its first call counts."""
        if self._default_lifetime:
            # Without this key, the connector would apply the default also where an API's rules exclude it.
            sampling_params = copy.copy(sampling_params)
            sampling_params.extra_args = (sampling_params.extra_args or {}) | {usage.KEY: {}}

        exchange = _exchange.get()
        if exchange is None or (exchange.is_beam_search and exchange.has_generated):
            return self._generate(prompt, sampling_params, *args, **kwargs)

        exchange.has_generated = True
        sampling = copy.copy(sampling_params)
        return self._run(exchange, prompt, sampling, lambda: self._generate(prompt, sampling, *args, **kwargs))

    async def _run(
        self,
        exchange: _Exchange,
        prompt: EngineInput,
        sampling: SamplingParams,
        generate: Callable[[], AsyncGenerator[RequestOutput, None]],
    ) -> AsyncGenerator[RequestOutput, None]:
        extra = sampling.extra_args = dict(sampling.extra_args or {})
        params = {}
        if isinstance(extra.get("kv_transfer_params"), dict):
            params = extra["kv_transfer_params"] = dict(extra["kv_transfer_params"])

        # vLLM would believe any count in a handover. Here it can only lower the reads.
        max_read = params.pop(handover.REMOTE_CACHED_TOKENS, None)
        handed_over = Usage.parse(params.get(usage.KEY)) if self._only_decodes else None

        lifetime = 0 if handed_over else usage.lifetime_param(params)
        ticket = Ticket(uuid.uuid4().hex, lifetime or 0)
        if lifetime is None:
            ticket = await self._apply_cache_fields(ticket, exchange, prompt)
        needs_receipt = ticket.lifetime > 0 or sampling.n > 1
        if needs_receipt:
            extra[usage.KEY] = asdict(ticket)

        async with contextlib.aclosing(generate()) as outputs:
            async for output in outputs:
                used = Usage(output.num_cached_tokens or 0)
                if output.finished and needs_receipt:
                    used = await self._final_usage(ticket, output, sampling.n) or used
                if output.finished and handed_over:
                    used = replace(handed_over, read_tokens=min(used.read_tokens, handed_over.read_tokens))
                if isinstance(max_read, int) and max_read >= 0:
                    used.read_tokens = min(used.read_tokens, max_read)
                if output.finished and needs_receipt:
                    output.kv_transfer_params = (output.kv_transfer_params or {}) | {usage.KEY: asdict(used)}

                # vLLM builds stored and background responses from these.
                output.num_cached_tokens, output.num_cache_creation_tokens = used.read_tokens, used.written_tokens
                exchange.prompts[ticket.id] = len(output.prompt_token_ids or ()), used
                yield output

    async def _apply_cache_fields(self, ticket: Ticket, exchange: _Exchange, prompt: EngineInput) -> Ticket:
        """Return the ticket with the lifetime and the end that the request asks for, unless that end is not found."""
        lifetime, end = exchange.asked.lifetime, exchange.asked.end
        if end is None or not lifetime or not self._grants_lifetimes:
            return replace(ticket, lifetime=self._default_lifetime if lifetime is None else lifetime)
        try:
            search = end.find(self._renderer, exchange.path, prompt["prompt_token_ids"])
            return replace(ticket, lifetime=lifetime, tokens=await asyncio.wait_for(search, _RENDER_TIMEOUT))
        except Exception as e:  # this must not fail the request
            log_failure("finding a cache breakpoint", e)
            return ticket

    async def _final_usage(self, ticket: Ticket, output: RequestOutput, samples: int) -> Usage | None:
        """Return the usage of a prompt that has ended, or None if no engine tells."""
        if samples == 1 and (used := Usage.parse((output.kv_transfer_params or {}).get(usage.KEY))):
            return used
        try:
            answers = await asyncio.wait_for(self._ask_cores(ticket.id), _USAGE_TIMEOUT)
        except Exception as e:
            log_failure("reporting usage", e)
            return None

        # Samples can run on several data-parallel ranks.
        return min(filter(None, map(Usage.parse, answers)), key=lambda used: used.read_tokens, default=None)
