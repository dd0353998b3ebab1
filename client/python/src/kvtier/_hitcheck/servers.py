"""Drives vLLM and SGLang servers through their public HTTP interfaces, and reads who has served each hit."""

from __future__ import annotations

import hashlib
import http.client
import json
import re
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from typing import Any

from kvtier._hitcheck.compare import (
    NEW_TOKENS,
    NOT_STORED,
    TOP_LOGPROBS,
    Answer,
    Engine,
    InconclusiveError,
    random_tokens,
)
from kvtier._util.proxies import open_url, proxy_for

# Seconds.
_CALL_TIMEOUT = 60.0
_GENERATE_TIMEOUT = 1800.0  # a CPU takes minutes for a long prompt
_SAVE_TIMEOUT = 120.0
_METRICS_TIMEOUT = 5.0  # until they have counted a request that has ended
_POLL_INTERVAL = 0.1

_MAX_SPOT_CHECKED_LOADS = 4  # a page is spot-checked at its first hit, again after a mismatch, and if it is sampled
_FILLER_TOKENS = 32768  # per prompt, at most; longer ones cost more for each token

_SAMPLE = re.compile(r"^([a-zA-Z_:][\w:]*)(?:\{(.*)\})? (\S+)", re.MULTILINE)
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


class StatusError(InconclusiveError):
    """The server has answered with an HTTP error."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class Metrics:
    """One reading of a server's /metrics."""

    def __init__(self, text: str) -> None:
        self._samples = _SAMPLE.findall(text)

    def labels(self, name: str) -> list[dict[str, str]]:
        """Return the labels of each of a metric's series. It is empty if the server lacks the metric."""
        return [dict(_LABEL.findall(labels)) for found, labels, _ in self._samples if found == name]

    def total(self, name: str) -> int:
        """Return the sum of a metric's series."""
        return round(sum(float(value) for found, _, value in self._samples if found == name))


class Endpoint:
    """A server's address and keys. Its methods raise InconclusiveError if a call fails."""

    def __init__(self, url: str, api_key: str, admin_key: str) -> None:
        """url may lack its scheme, or end with /v1 as the base URL of an OpenAI client does."""
        url = url if "://" in url else f"http://{url}"
        self.url = url.rstrip("/").removesuffix("/v1")
        self._api_key = api_key
        self._admin_key = admin_key

    def call(
        self,
        path: str,
        body: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        as_admin: bool = False,
        timeout: float = _CALL_TIMEOUT,
    ) -> str:
        """Post body as JSON, or get the path if there is none. Returns the reply's text."""
        data = None if body is None else json.dumps(body).encode()
        target, proxy_advice = self.url + path, ""
        try:
            if proxy := proxy_for(self.url):
                target += f" through the proxy {proxy}"
                proxy_advice = " (to bypass the proxy, add the engine's host to no_proxy)"

            request = urllib.request.Request(self.url + path, data, {"Content-Type": "application/json"})
            for name, value in (headers or {}).items():
                request.add_header(name, value)
            if key := self._admin_key if as_admin else self._api_key:
                request.add_unredirected_header("Authorization", f"Bearer {key}")
            with open_url(request, timeout) as response:
                return str(response.read().decode(errors="replace"))
        except urllib.error.HTTPError as e:
            with e:
                detail = " ".join(e.read(500).decode(errors="replace").split())
            if e.code in (401, 403):
                detail = f"pass the engine's key with {'--admin-api-key' if as_admin else '--api-key'}"
            raise StatusError(f"{target} answered with status {e.code}: {detail}{proxy_advice}", e.code) from None
        except (OSError, ValueError, http.client.HTTPException) as e:
            cause = getattr(e, "reason", e)
            message = f"cannot call {target} ({cause}): is the engine running there?{proxy_advice}"
            raise InconclusiveError(message) from None

    def has_path(self, path: str) -> bool:
        """Return whether the server has a path that takes only POST, without invoking it."""
        try:
            self.call(path)
        except StatusError as e:
            return e.status != 404
        return True

    def metrics(self) -> Metrics:
        """Read /metrics. The result is empty if the server has none."""
        try:
            return Metrics(self.call("/metrics"))
        except StatusError as e:
            if e.status != 404:
                raise
            return Metrics("")


def connect(endpoint: Endpoint) -> list[Engine]:
    """Return the data-parallel ranks of a server. This sends one short request, and empties no cache.

    Raises:
        InconclusiveError: The server cannot be checked as it is. The message names all flags that it lacks.
    """
    model = json.loads(endpoint.call("/v1/models"))["data"][0]
    if model.get("owned_by") == "vllm":
        return _connect_vllm(endpoint, model)
    if model.get("owned_by") == "vllm-frontend-rs":
        raise InconclusiveError(
            "cannot prove a hit from kvtier, because vLLM's Rust frontend exports none of its counters: check the same "
            "engine with the Python frontend, by restarting it with VLLM_USE_RUST_FRONTEND=0"
        )
    if model.get("owned_by") == "sglang":
        return _connect_sglang(endpoint, model)
    raise InconclusiveError(f"{endpoint.url} is neither vLLM nor SGLang: give an engine's URL, and not a router's")


def _wait_until(condition: Callable[[], bool], timeout: float, failure: str) -> None:
    """Poll condition, and raise InconclusiveError with the message failure if it stays false."""
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise InconclusiveError(failure)
        time.sleep(_POLL_INTERVAL)


def _wait_until_alone(is_alone: Callable[[], bool]) -> None:
    """Wait until the server's counters show the request that has just ended, and no other.

    Another request could raise kvtier's counters, and changes the rounding of a batch that it shares.
    """
    failure = "the engine is serving other requests: take it out of its load balancer, and give its own URL"
    _wait_until(is_alone, _METRICS_TIMEOUT, failure)


def _wait_until_emptied(empty_cache: Callable[[], bool]) -> None:
    failure = f"the engine has been too busy to empty its cache for {_SAVE_TIMEOUT:.0f} s: see `kvtier status`"
    _wait_until(empty_cache, _SAVE_TIMEOUT, failure)


def _cache_salt(prompt: list[int]) -> str:
    """Return a salt with which a prompt shares no page with another, even if a page has only one token."""
    return hashlib.sha256(bytes(prompt)).hexdigest()[:32]


# vLLM.


def _connect_vllm(endpoint: Endpoint, model: dict[str, Any]) -> list[Engine]:
    # This also makes a new engine report its gauges.
    probe = {"model": model["id"], "prompt": random_tokens(1), "max_tokens": 1}
    usage = json.loads(endpoint.call("/v1/completions", probe, timeout=_GENERATE_TIMEOUT))["usage"]
    metrics = endpoint.metrics()
    ranks = len(metrics.labels("vllm:num_requests_running"))
    has_connector = bool(metrics.labels("vllm:kvtier_hit_tokens_total"))
    kind = VLLM if has_connector else VLLMWithTier
    if has_connector and metrics.total("vllm:kvtier_weights_digested") < ranks:
        kind = VLLMWithoutReset

    changes = []
    if usage.get("prompt_tokens_details") is None:
        changes.append("with --enable-prompt-tokens-details")
    if not ranks:
        changes.append("without --disable-log-stats")
    if kind is not VLLMWithoutReset and not endpoint.has_path("/reset_prefix_cache"):
        changes.append("with VLLM_SERVER_DEV_MODE=1 in its environment")
    if changes:
        raise InconclusiveError(f"cannot prove a hit from kvtier: restart vLLM {', and '.join(changes)}")

    if metrics.total("vllm:kvtier_untested_version") and not metrics.total("vllm:kvtier_attached"):
        raise InconclusiveError("kvtier is off in this untested vLLM release: set kvtier.allow_untested_version")
    if metrics.total("vllm:kvtier_spot_check_stopped"):
        raise InconclusiveError(
            "the engine has stopped using kvtier, because its spot checks found pages that differ: see `kvtier status`"
        )
    if not has_connector:
        _require_only_tier(json.loads(endpoint.call("/server_info?config_format=json"))["vllm_config"])
    elif metrics.total("vllm:kvtier_attached") < ranks:
        raise InconclusiveError("the engine is not attached to a node: see its log, and run `python -m kvtier.check`")
    return [kind(endpoint, model, rank) for rank in range(ranks)]


def _require_only_tier(config: dict[str, Any]) -> None:
    """Raise InconclusiveError unless kvtier's offloading tier is the only external cache in vLLM's configuration."""
    transfer = config.get("kv_transfer_config") or {}
    tiers = (transfer.get("kv_connector_extra_config") or {}).get("secondary_tiers", [])
    if transfer.get("kv_connector") != "OffloadingConnector" or [tier.get("type") for tier in tiers] != ["KvtierTier"]:
        raise InconclusiveError(
            "the engine has no counters of kvtier's hits: restart vLLM with a --kv-transfer-config that has "
            "KvtierConnector, or KvtierTier as its only secondary tier"
        )

    # The tier has no gauge for this. `kvtier.vllm.weights` has the same conditions.
    parallel = config["parallel_config"]
    has_foreign_experts = parallel["data_parallel_size"] > 1 and parallel["is_moe_model"]
    if has_foreign_experts or parallel["enable_eplb"] or config["offload_config"]["prefetch"]["offload_group_size"]:
        raise InconclusiveError(
            "the engine's weights have no digest, so it would stop sharing pages once its cache is emptied: "
            "check the model with KvtierConnector instead of the offloading tier"
        )


class VLLM:
    """A rank of a vLLM server with kvtier's connector. It implements `Engine`."""

    _reset_path = "/reset_prefix_cache"

    def __init__(self, endpoint: Endpoint, model: dict[str, Any], rank: int) -> None:
        self.max_tokens = int(model["max_model_len"])
        self._endpoint = endpoint
        self._model = model["id"]
        self._rank = rank

    def answer(self, prompt: list[int]) -> Answer:
        before = after = self._endpoint.metrics()
        cached_tokens, logprobs = self._complete(prompt)

        def is_alone() -> bool:
            nonlocal after
            after = self._endpoint.metrics()
            generated = after.total("vllm:generation_tokens_total") - before.total("vllm:generation_tokens_total")
            unfinished = after.total("vllm:num_requests_running") + after.total("vllm:num_requests_waiting")
            return generated == NEW_TOKENS and not unfinished

        _wait_until_alone(is_alone)
        if cached_tokens is None:
            name = "vllm:prompt_tokens_cached_total"
            cached_tokens = after.total(name) - before.total(name)
        return Answer(cached_tokens, self._kvtier_tokens(before, after), logprobs)

    def load(self, prompt: list[int], tokens: int) -> Answer:
        for _ in range(_MAX_SPOT_CHECKED_LOADS):
            self._wait_for_saves()
            self._overwrite_cache(len(prompt))
            spot_checked_before = self._endpoint.metrics().total("vllm:kvtier_spot_check_tokens_total")
            loaded = self.answer(prompt)
            spot_checked = self._endpoint.metrics().total("vllm:kvtier_spot_check_tokens_total") - spot_checked_before
            if not spot_checked or loaded.cached_tokens + spot_checked < tokens:
                break
        return loaded

    def _complete(self, prompt: list[int], **fields: Any) -> tuple[int | None, list[dict[str, float]]]:
        """Return the cached tokens and the log probabilities, or None and none if vLLM has computed NaN."""
        body = {
            "model": self._model,
            "prompt": prompt,
            "cache_salt": _cache_salt(prompt),
            "max_tokens": NEW_TOKENS,
            "ignore_eos": True,
            "temperature": 0,
            "logprobs": TOP_LOGPROBS,
            "return_tokens_as_token_ids": True,  # several tokens can have the same text
        }
        headers = {"X-data-parallel-rank": str(self._rank)}
        try:
            text = self._endpoint.call("/v1/completions", body | fields, headers=headers, timeout=_GENERATE_TIMEOUT)
        except StatusError as e:
            if "Out of range float values" not in str(e):  # with which vLLM refuses to write NaN as JSON
                raise
            return None, []

        reply = json.loads(text)
        return reply["usage"]["prompt_tokens_details"]["cached_tokens"], reply["choices"][0]["logprobs"]["top_logprobs"]

    def _kvtier_tokens(self, before: Metrics, after: Metrics) -> int:
        return after.total("vllm:kvtier_hit_tokens_total") - before.total("vllm:kvtier_hit_tokens_total")

    def _wait_for_saves(self) -> None:
        """Let the saves end, because a reset would cancel those that have not begun."""
        failure = f"the engine's saves have not ended in {_SAVE_TIMEOUT:.0f} s: see `kvtier status`"
        _wait_until(lambda: not self._endpoint.metrics().total("vllm:kvtier_pending_saves"), _SAVE_TIMEOUT, failure)

    def _overwrite_cache(self, tokens: int) -> None:
        """Empty the engine's own cache, and write other values where it has held a prompt of that length."""
        self._reset()
        self._compute_filler(tokens)
        self._reset()

    def _compute_filler(self, tokens: int) -> None:
        self._complete(random_tokens(tokens), kv_transfer_params=NOT_STORED)

    def _reset(self) -> None:
        _wait_until_emptied(lambda: json.loads(self._endpoint.call(self._reset_path, {}))["success"])


class VLLMWithoutReset(VLLM):
    """An engine whose weights have no digest, as with experts under data parallelism.

    After a reset it would share no pages until it restarts. So other prompts push everything out of its cache.
    """

    def _overwrite_cache(self, tokens: int) -> None:
        cache = self._endpoint.metrics().labels("vllm:cache_config_info")[0]
        filler_tokens = min(_FILLER_TOKENS, self.max_tokens - NEW_TOKENS)
        for _ in range(int(cache["kv_cache_size_tokens"]) // filler_tokens + 2):  # one more, for vLLM's rounding
            self._compute_filler(filler_tokens)


class VLLMWithTier(VLLM):
    """An engine that has kvtier as the only tier below its own offloading."""

    _reset_path = "/reset_prefix_cache?reset_external=true"  # also empties the host buffer, but no tier below it

    def _kvtier_tokens(self, before: Metrics, after: Metrics) -> int:
        # The tier's counter is in bytes. If it rises after a reset, the host buffer has served nothing else.
        read, hits = "vllm:kv_offload_tiering_read_bytes_total", "vllm:external_prefix_cache_hits_total"
        return after.total(hits) - before.total(hits) if after.total(read) > before.total(read) else 0

    def _wait_for_saves(self) -> None:
        # The copy into the host buffer has no gauge, and is noticed only in a step. A reset waits for the rest.
        time.sleep(1)
        self._compute_filler(1)


# SGLang.


def _connect_sglang(endpoint: Endpoint, model: dict[str, Any]) -> list[Engine]:
    info = json.loads(endpoint.call("/server_info"))
    if not info.get("enable_metrics"):
        raise InconclusiveError("cannot prove a hit from kvtier: restart SGLang with --enable-metrics")

    # SGLang hides the configurations that would name kvtier. Only the linker has this series, and each hit
    # names its storage backend.
    metrics = endpoint.metrics()
    has_linker = bool(metrics.labels("sglang:kvtier_nan_blocks_total"))
    if metrics.total("sglang:kvtier_disabled"):
        raise InconclusiveError("the engine runs without kvtier: its log says why")
    if not has_linker and info.get("hicache_storage_backend") != "dynamic":
        raise InconclusiveError(
            "the engine has no counters of kvtier's hits: restart SGLang with --enable-unified-cache-external-linker "
            "and KvtierLinker, or with --hicache-storage-backend dynamic and KvtierHiCache"
        )
    return [SGLang(endpoint, model, info, rank, has_linker) for rank in range(len(info["internal_states"]))]


class SGLang:
    """A rank of an SGLang server with kvtier's linker or storage backend. It implements `Engine`."""

    def __init__(
        self, endpoint: Endpoint, model: dict[str, Any], info: dict[str, Any], rank: int, has_linker: bool
    ) -> None:
        """info is the reply of /server_info."""
        # SGLang loads nothing that would nearly fill its pool.
        self.max_tokens = int(min(model["max_model_len"], info["max_total_num_tokens"] // 2))
        self._endpoint = endpoint
        self._rank = rank
        self._has_linker = has_linker

        # A prefill engine answers without a decode engine only if one token is enough.
        self._new_tokens = 1 if info.get("disaggregation_mode") == "prefill" else NEW_TOKENS

    def answer(self, prompt: list[int]) -> Answer:
        return self._generate(prompt)

    def load(self, prompt: list[int], tokens: int) -> Answer:
        # After a flush, SGLang allocates its slots in the same order again. So the load gets those of the filler.
        self._flush()
        self._generate(random_tokens(len(prompt)), custom_params=NOT_STORED)
        self._flush()
        return self._generate(prompt)

    def _generate(self, prompt: list[int], **sampling: Any) -> Answer:
        body = {
            "input_ids": prompt,
            "cache_salt": _cache_salt(prompt),
            "sampling_params": {"max_new_tokens": self._new_tokens, "ignore_eos": True, "temperature": 0} | sampling,
            "return_logprob": True,
            "top_logprobs_num": TOP_LOGPROBS,
            "routed_dp_rank": self._rank,
        }
        finished_before = self._endpoint.metrics().total("sglang:num_requests_total")
        reply = json.loads(self._endpoint.call("/generate", body, timeout=_GENERATE_TIMEOUT))["meta_info"]

        def is_alone() -> bool:
            loads = json.loads(self._endpoint.call("/v1/loads"))["loads"]
            unfinished = sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads)
            finished = self._endpoint.metrics().total("sglang:num_requests_total") - finished_before
            return finished == 1 and not unfinished

        _wait_until_alone(is_alone)

        sources = reply.get("cached_tokens_details") or {}
        backend = sources.get("storage_backend")
        is_kvtier = self._has_linker if backend is None else backend == "KvtierHiCache"
        kvtier_tokens = sources.get("storage", 0) if is_kvtier else 0

        logprobs = [{str(token): value for value, token, _ in step} for step in reply["output_top_logprobs"]]
        has_nan = any(value is None for step in logprobs for value in step.values())  # as SGLang writes NaN
        return Answer(reply["cached_tokens"], kvtier_tokens, [] if has_nan else logprobs)

    def _flush(self) -> None:
        """Empty the engine's own cache. SGLang refuses until its saves have ended."""

        def flush() -> bool:
            try:
                self._endpoint.call("/flush_cache", {}, as_admin=True, timeout=_SAVE_TIMEOUT)
            except StatusError as e:
                if e.status != 400:
                    raise
                return False
            return True

        _wait_until_emptied(flush)
