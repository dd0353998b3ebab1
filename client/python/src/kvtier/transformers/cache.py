"""A prefix cache for Hugging Face transformers that persists across calls, processes and restarts.

    prefixes = PrefixCache(client, model)
    hit = prefixes.restore(input_ids)          # hit.tokens need no prefill
    out = model.generate(input_ids, past_key_values=hit.cache)
    prefixes.save(out, hit.cache)

`prefixes.generate(input_ids, max_new_tokens=64)` does the same in one call.

A page holds one block's keys and values for all layers with the same attention window; each such
set of layers is a part of the namespace. A node (the kvtier daemon) that is down, full or slow
never fails a request: it causes a miss, which is counted in `stats`.
"""

from __future__ import annotations

import inspect
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import transformers
from transformers import cache_utils

from kvtier._integration import releases
from kvtier._integration.checkpoint import canonical_name, model_aliases, snapshot_commit
from kvtier._integration.logs import log_failure
from kvtier._memory.extents import ByteArray
from kvtier.client import Client
from kvtier.errors import IncompatibleError, InvalidError, LostError
from kvtier.hashing import VLLM_DEFAULT_SEED, VLLM_SHA256, hash_tokens
from kvtier.lease import Lease
from kvtier.transformers.fingerprint import ChangeDetector, fingerprint, has_custom_hooks, max_cacheable_tokens
from kvtier.types import Layout, Namespace, Part, Retention, Tier

SUPPORTED_VERSIONS = str(releases.TRANSFORMERS)

# Newer releases deprecate past_key_values in favor of cache.
_INPUT_NAMES = inspect.signature(transformers.GenerationMixin.prepare_inputs_for_generation).parameters
_CACHE_ARGUMENT = "cache" if "cache" in _INPUT_NAMES else "past_key_values"

_PAGE_FORMAT_VERSION = 1  # bump when the byte order within a page changes

# Generation settings that bypass the cache, because cache rows would not match prompt rows or the
# output needs more than keys and values.
_MUST_BE_ONE = ("num_beams", "num_return_sequences", "num_beam_groups", "guidance_scale", "use_cache")
_MUST_BE_UNSET = (
    "assistant_early_exit",
    "cache_implementation",
    "constraints",
    "dola_layers",
    "force_words_ids",
    "low_memory",
    "output_attentions",
    "output_hidden_states",
    "penalty_alpha",
    "prefill_chunk_size",  # chunking ignores a restored prefix
    "prompt_lookup_num_tokens",
    "speculation_type",
    "token_healing",
    "use_mtp",
)
# Other arguments of generate that do not affect keys and values.
_CACHE_SAFE_ARGUMENTS = (
    "attention_mask",  # checked separately for padding
    "generation_config",
    "logits_processor",
    "prefix_allowed_tokens_fn",
    "stopping_criteria",
    "streamer",
    "synced_gpus",
    "tokenizer",
)
# Models that rely on the cache, not the mask, to drop tokens outside the sliding window.
_NEEDS_WINDOW_EVICTION = ("moshi",)


@dataclass
class Hit:
    """The result of `PrefixCache.restore`: a cache and the number of prompt tokens in it."""

    cache: Any  # a transformers.DynamicCache
    tokens: int = 0
    tiers: tuple[Tier, ...] = ()  # source tier of each block in the first row
    error: str = ""  # the failure that caused a miss, if any


@dataclass
class Stats:
    """Counters over the lifetime of a PrefixCache."""

    prompt_tokens: int = 0
    restored_tokens: int = 0
    saved_blocks: int = 0
    failed_restores: int = 0
    failed_saves: int = 0
    bypassed: int = 0  # generate calls that could not use the cache
    last_error: str = ""


@dataclass
class _Layer:
    """The shape of a layer and its offset, in elements, within its part's page."""

    part: int
    key: tuple[int, int]  # heads, head dimension
    value: tuple[int, int]
    window: int  # 0 for full attention
    device: torch.device
    offset: int = 0


@dataclass
class _Shape:
    """The shape of a model's KV cache, and its division into parts."""

    layers: list[_Layer]
    dtype: torch.dtype
    parts: list[tuple[str, int, int]] = field(default_factory=list)  # name, window, elements of a page


class PrefixCache:
    """Saves and restores the prefixes of one model.

    The namespace includes a fingerprint of the config, weights and adapters, which is refreshed
    when they change. Different models therefore do not share pages, even under the same name.
    """

    def __init__(
        self,
        client: Client,
        model: Any,
        *,
        block_tokens: int = 64,
        model_id: str = "",
        revision: str = "",
        salt: bytes = b"",
        seed: str = VLLM_DEFAULT_SEED,
        fetch_timeout: float = 2.0,
        save_timeout: float = 5.0,
        retention: Retention | None = None,
    ) -> None:
        """Inspect the model with two short forward passes.

        Args:
            client: The kvtier client. The caller keeps ownership.
            model: A causal language model in eval mode.
            block_tokens: Tokens per block. Only full blocks are stored.
            model_id: Model name. Defaults to the one in the config.
            revision: Model revision. Defaults to the one in the config.
            salt: Separates this cache from others for the same model.
            seed: Seed of the block hash chain.
            fetch_timeout: Seconds allowed for loading pages from disk or peers.
            save_timeout: Seconds after which a save skips its remaining blocks.
            retention: Eviction hint for saved blocks.

        Raises:
            IncompatibleError: The model or the transformers version is not supported.
            InvalidError: The model is in training mode, or block_tokens is not positive.
        """
        if block_tokens < 1:
            raise InvalidError(f"block_tokens is {block_tokens}, want at least 1")
        check_interface()
        if model.training:  # dropout would make the model look non-causal to the probe
            raise InvalidError("the model is in training mode: call model.eval() first")

        self.client = client
        self.model = model
        self.block_tokens = block_tokens
        self.stats = Stats()
        self._salt = salt
        self._seed = seed
        self._fetch_timeout = fetch_timeout
        self._save_timeout = save_timeout
        self._retention = retention
        self._model_id = model_id
        self._revision = revision
        self._registered: Namespace | None = None
        self._lock = threading.Lock()
        self._inspect_model()

    def _inspect_model(self) -> None:
        """Probe the model's cache shape and build the layout, which selects a new namespace."""
        detector = ChangeDetector(self.model)  # created first, so that it catches changes during the probe
        self._shape = _probe_cache_shape(self.model, self.block_tokens)
        self.layout = _build_layout(
            self.model, self._shape, self.block_tokens, self._model_id, self._revision, self._seed
        )
        self._registered = None
        self._detector = detector
        self._max_tokens = max_cacheable_tokens(self.model.config)

    def _refresh_layout(self) -> None:
        """Rebuild the layout if the model has changed."""
        with self._lock:
            if self._detector.changed():
                self._inspect_model()

    def _empty_cache(self, skip_tokens: int = 0) -> Any:
        """Return an empty cache, tagged with the model revision and the tokens that `save` must skip."""
        cache = _unwindowed_cache()
        cache.kvtier_revision = self.layout.revision
        cache.kvtier_skip_tokens = skip_tokens
        return cache

    def _has_runtime_overrides(self) -> bool:
        """Return whether training mode, autocast or hooks currently change the model's output."""
        return self.model.training or torch.is_autocast_enabled(self.model.device.type) or has_custom_hooks(self.model)

    def _namespace(self) -> Namespace:
        """Register the namespace on first use, since the node may be down at construction."""
        with self._lock:
            if self._registered is None:
                self._registered = self.client.register(self.layout, self._salt)
            return self._registered

    def hashes(self, tokens: Sequence[int]) -> list[bytes]:
        """Return the hashes of a prompt's full blocks."""
        return hash_tokens(tokens, self.block_tokens, self._seed)

    # Restoring.

    def restore(self, input_ids: torch.Tensor) -> Hit:
        """Load the longest stored prefix, always leaving the last token to be computed.

        Args:
            input_ids: Token IDs of shape [batch, tokens], without padding.

        Returns:
            A cache to pass as past_key_values. In a batch, all rows get the shortest row's hit.

        Raises:
            InvalidError: input_ids has the wrong shape.
        """
        rows = _token_rows(input_ids)
        if self._has_runtime_overrides():
            return Hit(self._empty_cache(skip_tokens=sys.maxsize))

        cacheable = len(rows[0]) <= self._max_tokens
        max_blocks = (len(rows[0]) - 1) // self.block_tokens if cacheable else 0
        self.stats.prompt_tokens += len(rows) * len(rows[0])
        began_after = 0  # without a node, assume that the request is older than any purge
        try:
            self._refresh_layout()
            began_after = self.client.latest_purge(self._fetch_timeout)
            if max_blocks:
                hit = self._restore([self.hashes(row)[:max_blocks] for row in rows])
            else:
                hit = Hit(self._empty_cache())
        except Exception as e:
            self.stats.failed_restores += 1
            self._record_failure("restore", e)
            hit = Hit(self._empty_cache(), error=str(e))
        hit.cache.kvtier_began_after = began_after
        self.stats.restored_tokens += len(rows) * hit.tokens
        return hit

    def _restore(self, hashes: list[list[bytes]]) -> Hit:
        """Build a cache from the longest prefix that is stored for every row of the batch."""
        ns = self._namespace()
        leases: list[Lease] = []
        for row in hashes:
            leases.append(self.client.fetch(ns, row, timeout=self._fetch_timeout))

        blocks = min(lease.usable_blocks for lease in leases)
        if not blocks:
            return Hit(self._empty_cache())

        for i, lease in enumerate(leases):
            if lease.usable_blocks > blocks:  # a shorter prefix may need different sliding-window pages
                leases[i] = self.client.fetch(ns, hashes[i][:blocks], timeout=self._fetch_timeout, counted=False)

        if any(lease.usable_blocks < blocks for lease in leases):
            return Hit(self._empty_cache())

        # Pages before a sliding window are filled with zeros, so `save` must skip the prefix.
        cache = self._empty_cache(skip_tokens=blocks * self.block_tokens)
        pages = [
            [self._part_tensors(lease, part, blocks) for part in range(len(self._shape.parts))] for lease in leases
        ]
        for index, layer in enumerate(self._shape.layers):
            part_pages = [row[layer.part] for row in pages]
            keys, values = self._gather_layer(part_pages, layer)
            cache.update(keys.to(layer.device), values.to(layer.device), index)

        # Drop the views, then verify that no slot was reused during the copy.
        del pages, part_pages
        for lease in leases:
            lease.check()

        tiers = leases[0].tiers
        for lease in leases:
            lease.release(wait=False)

        for module in self.model.modules():
            # Multimodal models keep the previous request's rope_deltas, and would reuse them
            # because the cache is not empty.
            if vars(module).get("rope_deltas") is not None:
                module.rope_deltas = None
        return Hit(cache, blocks * self.block_tokens, tiers)

    def _part_tensors(self, lease: Lease, part: int, blocks: int) -> list[torch.Tensor]:
        """Return a part's pages as tensors. Pages outside the window become zeros, which the mask hides."""
        name, _, elements = self._shape.parts[part]
        required_blocks = self.layout.parts[part].last_blocks or blocks
        tensors = []
        for block in range(blocks):
            page = lease.tensor(block, part, dtype=self._shape.dtype)
            if page is None and block >= blocks - required_blocks:
                raise LostError(f"the page of block {block} part {name} is missing")
            tensors.append(page if page is not None else torch.zeros(elements, dtype=self._shape.dtype))
        return tensors

    def _gather_layer(self, rows: list[list[torch.Tensor]], layer: _Layer) -> tuple[torch.Tensor, torch.Tensor]:
        """Copy one layer's keys and values out of the pages of all rows."""
        key_heads, key_dim = layer.key
        value_heads, value_dim = layer.value
        tokens = self.block_tokens
        keys_end = layer.offset + key_heads * tokens * key_dim
        values_end = keys_end + value_heads * tokens * value_dim
        keys = rows[0][0].new_empty(len(rows), key_heads, tokens * len(rows[0]), key_dim)
        values = rows[0][0].new_empty(len(rows), value_heads, tokens * len(rows[0]), value_dim)
        for row, pages in enumerate(rows):
            torch.cat(
                [page[layer.offset : keys_end].view(key_heads, tokens, key_dim) for page in pages], dim=1, out=keys[row]
            )
            torch.cat(
                [page[keys_end:values_end].view(value_heads, tokens, value_dim) for page in pages],
                dim=1,
                out=values[row],
            )
        return keys, values

    # Saving.

    def save(self, input_ids: torch.Tensor, cache: Any, skip_tokens: int = 0) -> int:
        """Store the full blocks in a cache. Storage failures are counted in `stats`, not raised.

        Args:
            input_ids: Token IDs of shape [batch, tokens], including any generated tokens.
            cache: The cache from `restore`, after a forward pass. Its restored prefix is skipped.
            skip_tokens: Length of a longer prefix that is known to be stored.

        Returns:
            The number of newly stored blocks.

        Raises:
            InvalidError: The cache does not match the model or input_ids.
        """
        rows = _token_rows(input_ids)
        skip_tokens = max(skip_tokens, getattr(cache, "kvtier_skip_tokens", 0))
        if skip_tokens > len(rows[0]) or self._has_runtime_overrides():
            return 0

        length = self._validate_cache(cache, len(rows))
        if length > self._max_tokens:
            return 0

        first_block = skip_tokens // self.block_tokens
        new_blocks = 0
        try:
            self._refresh_layout()
            if getattr(cache, "kvtier_revision", self.layout.revision) != self.layout.revision:
                raise LostError("the model has changed since restore()")
            ns = self._namespace()
            deadline = time.monotonic() + self._save_timeout
            for index, row in enumerate(rows):
                hashes = self.hashes(row[:length])
                if len(hashes) > first_block:
                    new_blocks += self._save_row(ns, cache, index, hashes, first_block, deadline)
        except Exception as e:
            self.stats.failed_saves += 1
            self._record_failure("save", e)
        self.stats.saved_blocks += new_blocks
        return new_blocks

    def _save_row(self, ns: Namespace, cache: Any, row: int, hashes: list[bytes], first: int, deadline: float) -> int:
        """Store the blocks of one batch row from index first on, and return how many were new."""

        def fill(block: int, part: int, page: ByteArray) -> None:
            into = torch.from_numpy(page).view(self._shape.dtype)
            start = (first + block) * self.block_tokens
            for layer, cached in zip(self._shape.layers, cache.layers, strict=True):
                if layer.part == part:
                    self._copy_layer_to_page(layer, cached, row, start, into)

        remaining = deadline - time.monotonic()
        began_after = getattr(cache, "kvtier_began_after", None)
        outcomes = self.client.write(
            ns,
            hashes[first:],
            fill,
            first_block=first,
            parent=hashes[first - 1] if first else b"",
            retention=self._retention,
            timeout=remaining,
            began_after=began_after,
        )
        return sum(outcome.name == "COMMITTED" for outcome in outcomes)

    def _copy_layer_to_page(self, layer: _Layer, cached: Any, row: int, start: int, into: torch.Tensor) -> None:
        """Copy one block of a layer's keys and values, from token start on, into its page."""
        tokens = self.block_tokens
        offset = layer.offset
        for (heads, dim), tensor in ((layer.key, cached.keys), (layer.value, cached.values)):
            into[offset : offset + heads * tokens * dim].view(heads, tokens, dim).copy_(
                tensor[row, :, start : start + tokens, :]
            )
            offset += heads * tokens * dim

    def _validate_cache(self, cache: Any, rows: int) -> int:
        """Check the cache's shapes and dtype against the model and return its length in tokens."""
        layers = list(getattr(cache, "layers", ()))
        if len(layers) != len(self._shape.layers):
            raise InvalidError(f"the cache has {len(layers)} layers, the model has {len(self._shape.layers)}")

        length = int(layers[0].get_seq_length())
        for i, (layer, cached) in enumerate(zip(self._shape.layers, layers, strict=True)):
            for name, (heads, dim), tensor in (
                ("keys", layer.key, cached.keys),
                ("values", layer.value, cached.values),
            ):
                want = (rows, heads, length, dim)
                if tuple(tensor.shape) != want or tensor.dtype != self._shape.dtype:
                    raise InvalidError(
                        f"layer {i}: {name} are {tensor.dtype} {tuple(tensor.shape)}, want {self._shape.dtype} {want}: "
                        "pass the cache that restore() gave to the model"
                    )
        return length

    # Generation.

    def _record_failure(self, operation: str, e: Exception) -> None:
        self.stats.last_error = str(e)
        log_failure(operation, e)

    def _should_bypass(self, input_ids: torch.Tensor, options: dict[str, Any]) -> bool:
        """Return whether the KV cache depends on more than the tokens, or generate needs its own cache."""
        configs = [options.get("generation_config"), self.model.generation_config]

        def get_setting(name: str) -> Any:
            candidates = [options.get(name), *(getattr(config, name, None) for config in configs)]
            return next((value for value in candidates if value is not None), None)

        mask = options.get("attention_mask")
        if mask is None:  # without a mask, generate infers padding from pad_token_id
            pad = get_setting("pad_token_id")
            eos = get_setting("eos_token_id")
            eos = eos.tolist() if isinstance(eos, torch.Tensor) else eos
            has_distinct_pad = pad is not None and pad not in (eos if isinstance(eos, list) else [eos])
            has_padding = has_distinct_pad and bool((input_ids == pad).any())
        else:
            has_padding = mask.shape != input_ids.shape or not bool((mask == 1).all())

        return (
            has_padding
            or input_ids.dim() != 2
            or input_ids.shape[1] > self._max_tokens
            or self._has_runtime_overrides()
            or any(
                name not in _CACHE_SAFE_ARGUMENTS and not hasattr(self.model.generation_config, name)
                for name in options
            )
            or any(get_setting(name) not in (None, 1) for name in _MUST_BE_ONE)
            or any(get_setting(name) for name in _MUST_BE_UNSET)
        )

    def generate(self, input_ids: torch.Tensor | None = None, **options: Any) -> Any:
        """Call `model.generate`, restoring the prefix before and saving new blocks after.

        The cache is bypassed for padding, multimodal inputs, beam search, multiple return
        sequences, training mode, hooks and length-dependent RoPE. See `stats.bypassed`.

        Args:
            input_ids: Token IDs of shape [batch, tokens].
            **options: Passed to `model.generate`.

        Returns:
            The result of `model.generate`.
        """
        if input_ids is None:
            input_ids = options.pop("inputs", None)
        if input_ids is None or self._should_bypass(input_ids, options):
            self.stats.bypassed += 1
            return self.model.generate(input_ids, **options)

        hit = self.restore(input_ids)
        options.setdefault("attention_mask", torch.ones_like(input_ids))
        out = self.model.generate(input_ids, **{**options, _CACHE_ARGUMENT: hit.cache, "use_cache": True})
        sequences = out if isinstance(out, torch.Tensor) else out.sequences
        try:
            self.save(sequences, hit.cache, hit.tokens)
        except Exception as e:  # never lose a finished generation
            self.stats.failed_saves += 1
            self._record_failure("save", e)
        return out


def check_interface() -> None:
    """Raise IncompatibleError if the installed transformers lacks an API that this module uses."""
    missing = [
        name
        for name, found in (
            ("DynamicCache(config=)", "config" in inspect.signature(cache_utils.DynamicCache.__init__).parameters),
            ("DynamicLayer", hasattr(cache_utils, "DynamicLayer")),
            ("DynamicSlidingWindowLayer", hasattr(cache_utils, "DynamicSlidingWindowLayer")),
            ("DynamicCache.layers", hasattr(cache_utils.DynamicCache(), "layers")),
            ("DynamicCache.update", hasattr(cache_utils.DynamicCache, "update")),
        )
        if not found
    ]
    if missing:
        raise IncompatibleError(
            f"transformers {transformers.__version__} has no {', '.join(missing)}; this module works "
            f"with {SUPPORTED_VERSIONS}"
        )


def _unwindowed_cache() -> Any:
    """Return a cache that keeps all tokens even in sliding-window layers. The mask applies the window."""
    return cache_utils.DynamicCache()


def _token_rows(input_ids: torch.Tensor) -> list[list[int]]:
    if input_ids.dim() != 2 or not input_ids.shape[0] or not input_ids.shape[1]:
        raise InvalidError(f"input_ids of shape {tuple(input_ids.shape)}, want [batch, tokens] without padding")
    rows: list[list[int]] = input_ids.tolist()
    return rows


def _layer_windows(model: Any) -> list[int]:
    """Return each layer's window, 0 for full attention. Raises IncompatibleError for other layer types."""
    windows = []
    for i, layer in enumerate(cache_utils.DynamicCache(config=model.config).layers):
        if type(layer) is cache_utils.DynamicLayer:
            windows.append(0)
        elif type(layer) is cache_utils.DynamicSlidingWindowLayer:
            windows.append(int(layer.sliding_window))
        else:
            raise IncompatibleError(
                f"layer {i} of {type(model).__name__} keeps a {type(layer).__name__}: only keys and values of full and "
                "sliding-window attention can be stored page by page"
            )
    return windows


def _run_prefill(model: Any, *tokens: int) -> Any:
    """Run the model on tokens and return the resulting cache."""
    cache = _unwindowed_cache()
    ids = torch.tensor([tokens], device=model.device)
    with torch.no_grad():
        model(input_ids=ids, use_cache=True, **{_CACHE_ARGUMENT: cache})
    return cache


def _probe_cache_shape(model: Any, block_tokens: int) -> _Shape:
    """Determine the shape of the model's KV cache by running it on two tokens."""
    model_name = type(model).__name__
    if model.config.is_encoder_decoder:
        raise IncompatibleError(f"{model_name} has an encoder; only decoder-only models are supported")
    if model.config.model_type in _NEEDS_WINDOW_EVICTION:
        raise IncompatibleError(f"{model_name} needs a cache that drops what is outside its window")

    windows = _layer_windows(model)

    # Run two prompts that share their first token and differ in the second.
    cache = _run_prefill(model, 3, 4)
    other_cache = _run_prefill(model, 3, 5)
    cached_layers = [
        layer for layer in cache.layers if getattr(layer, "is_initialized", True) and layer.keys is not None
    ]
    all_dynamic = all(type(layer) is cache_utils.DynamicLayer for layer in cached_layers)
    if len(cached_layers) != len(windows) or not all_dynamic:
        raise IncompatibleError(
            f"{model_name} caches {len(cached_layers)} of {len(windows)} layers; "
            "layers that share keys are not supported"
        )

    # In a causal model, the first token's keys are the same in both runs.
    for layer, other_layer in zip(cached_layers, other_cache.layers, strict=True):
        keys = layer.keys[:, :, 0].float()
        other_keys = other_layer.keys[:, :, 0].float()
        if (keys - other_keys).norm() > torch.finfo(layer.keys.dtype).eps ** 0.5 * keys.norm():
            raise IncompatibleError(f"the keys of {model_name} depend on later tokens, so prefixes cannot be reused")

    dtypes = {tensor.dtype for layer in cached_layers for tensor in (layer.keys, layer.values)}
    if len(dtypes) != 1 or any(layer.keys.dim() != 4 or layer.keys.shape[2] != 2 for layer in cached_layers):
        raise IncompatibleError(
            f"{model_name} keeps {dtypes} of shape {tuple(cached_layers[0].keys.shape)}: unknown layout"
        )

    # Layers with the same window share a part.
    shape = _Shape([], dtypes.pop())
    part_windows = sorted(set(windows))
    part_elements = [0] * len(part_windows)
    for layer, window in zip(cached_layers, windows, strict=True):
        (_, key_heads, _, key_dim), (_, value_heads, _, value_dim) = layer.keys.shape, layer.values.shape
        part = part_windows.index(window)
        shape.layers.append(
            _Layer(part, (key_heads, key_dim), (value_heads, value_dim), window, layer.keys.device, part_elements[part])
        )
        part_elements[part] += (key_heads * key_dim + value_heads * value_dim) * block_tokens
    shape.parts = [(f"window-{w}" if w else "full", w, n) for w, n in zip(part_windows, part_elements, strict=True)]
    return shape


def _window_blocks(window: int, block_tokens: int) -> int:
    """Return how many trailing blocks a sliding window needs, or 0 for full attention."""
    return -(-(window - 1) // block_tokens) if window > 1 else int(bool(window))


def _build_layout(model: Any, shape: _Shape, block_tokens: int, model_id: str, revision: str, seed: str) -> Layout:
    config = model.config
    first_layer = shape.layers[0]
    windows = {layer.window for layer in shape.layers}
    heads = int(getattr(config.get_text_config(decoder=True), "num_attention_heads", first_layer.key[0]))
    if windows != {0}:
        attention = "window"
    elif first_layer.key != first_layer.value:
        attention = "mla"
    elif first_layer.key[0] == heads:
        attention = "mha"
    else:
        attention = "gqa"

    element_bytes = shape.dtype.itemsize
    path = model_id or config.name_or_path or type(model).__name__
    name = canonical_name(path)
    revisions = revision or getattr(config, "_commit_hash", None), snapshot_commit(path)
    return Layout(
        model=name,
        aliases=model_aliases(name, path, config.name_or_path, *model_aliases(config.name_or_path)),
        revision="+".join(filter(None, (*dict.fromkeys(revisions), fingerprint(model)))),
        dtype=str(model.dtype).removeprefix("torch."),
        kv_dtype=str(shape.dtype).removeprefix("torch."),
        attention=attention,
        layers=len(shape.layers),
        kv_heads=first_layer.key[0],
        head_dim=first_layer.key[1],
        # LKVHTD is the order within a page: layer, key or value, head, token, head dimension.
        engine_layout=f"transformers-{transformers.__version__.split('.')[0]}/LKVHTD/{config._attn_implementation}",
        engine_epoch=_PAGE_FORMAT_VERSION,
        hash_algorithm=VLLM_SHA256,
        hash_seed=seed,
        block_tokens=block_tokens,
        parts=tuple(
            Part(name, elements * element_bytes, last_blocks=_window_blocks(window, block_tokens))
            for name, window, elements in shape.parts
        ),
    )
