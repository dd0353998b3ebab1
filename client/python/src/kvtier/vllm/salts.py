"""Salts vLLM's block hashes with the inputs that they do not cover.

vLLM hashes tokens, cache salts, images and a LoRA adapter's name and path. It does not cover the
adapter's weights, the layers that it applies to, or weight updates in a running engine.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterable
from typing import Any

import blake3
import numpy as np

from kvtier._integration import checkpoint
from kvtier.hashing import block_hash
from kvtier.types import BLOCK_HASH_BYTES, unpack_hashes

log = logging.getLogger("kvtier")

_MAX_ADAPTERS = 4096  # requests for further adapters bypass the cache


def salted_hashes(hashes: Iterable[Any], salt: bytes) -> list[bytes]:
    """Convert vLLM's hashes to kvtier block hashes. For 32-byte hashes, it makes no call per block.

    The salt's digest is XORed in. Equal results under different salts would need two prefixes whose
    hashes differ by a given value, which is as hard to find as a collision.
    """
    converted = list(hashes)
    if set(map(len, converted)) != {BLOCK_HASH_BYTES} or set(map(type, converted)) != {bytes}:
        converted = [block_hash(bytes(h)) for h in converted]
    if not salt:
        return converted
    rows = np.frombuffer(b"".join(converted), np.uint8).reshape(-1, BLOCK_HASH_BYTES)
    return unpack_hashes((rows ^ np.frombuffer(blake3.blake3(salt).digest(), np.uint8)).tobytes())


def media_is_unhashed(vllm_config: Any) -> bool:
    """Return whether vLLM identifies media by a counter, whose values collide between engines."""
    media = vllm_config.model_config.multimodal_config
    return not (media is None or media.mm_processor_cache_gb or vllm_config.cache_config.enable_prefix_caching)


def lora_settings(vllm_config: Any) -> str:
    """Describe how the engine applies LoRA adapters. Empty if LoRA is disabled."""
    lora = vllm_config.lora_config
    if lora is None:
        return ""
    modules = lora.target_modules and sorted(set(lora.target_modules))  # None means all modules
    return f"{modules} {lora.lora_dtype} "


class HashSalts:
    """Computes the salt for each request's block hashes. Used only on the scheduler thread."""

    def __init__(self, lora: str = "", unhashed_media: bool = False) -> None:
        """lora is the result of `lora_settings`, and unhashed_media that of `media_is_unhashed`."""
        self._lora_settings = lora.encode()
        self._unhashed_media = unhashed_media
        self._started_ns = time.time_ns()  # before vLLM loads its startup adapters
        self._weights_salt = b""  # empty for the original weights, so that engines share pages
        # By adapter ID and path: the file stamps and the digest, which is empty if it is unknown.
        self._adapters: dict[tuple[int, str], tuple[object, bytes]] = {}

    @classmethod
    def from_config(cls, vllm_config: Any) -> HashSalts:
        unhashed_media = media_is_unhashed(vllm_config)
        if unhashed_media:
            log.warning(
                "vLLM does not hash media with prefix caching off and --mm-processor-cache-gb 0: "
                "requests with images, video or audio bypass the cache"
            )
        return cls(lora_settings(vllm_config), unhashed_media)

    def reset(self) -> None:
        """Switch to a random salt after a weight update, since the new weights cannot be identified."""
        self._weights_salt = os.urandom(16)
        self._adapters.clear()

    def for_request(self, request: Any) -> bytes | None:
        """Return the request's salt, or None if its weights or media cannot be identified."""
        if self._unhashed_media and request.mm_features:
            return None
        lora = request.lora_request
        if lora is None:
            return self._weights_salt
        adapter = self._adapter_digest(lora)
        return self._weights_salt + self._lora_settings + adapter if adapter else None

    def replaces_adapter(self, request: Any) -> bool:
        """Return whether the request makes vLLM load changed files over an adapter that it has used."""
        lora = request.lora_request
        if lora is None or not lora.load_inplace:
            return False
        files = lora.lora_path, checkpoint.file_stamps(lora.lora_path)
        known = [(path, stamps) for (id_, path), (stamps, _) in self._adapters.items() if id_ == lora.lora_int_id]
        return any(other != files for other in known)

    def _adapter_digest(self, lora: Any) -> bytes:
        """Hash an adapter's files. Returns b"" if the engine may have loaded a different version."""
        key = (lora.lora_int_id, lora.lora_path)
        stamps = checkpoint.file_stamps(lora.lora_path)
        cached = self._adapters.get(key)

        # vLLM reads an adapter's files on first use, and again for a request with load_inplace.
        if cached is None or (lora.load_inplace and cached[0] != stamps):
            if cached is None and len(self._adapters) >= _MAX_ADAPTERS:
                return b""

            # If the files changed after the engine started, vLLM may have loaded either version.
            if cached is not None:
                # vLLM's own cache keeps the old adapter's blocks under the same hashes. What is computed
                # on top of them must not reach other engines.
                digest = os.urandom(16).hex()
            elif not lora.load_inplace and stamps and max(stamps)[0] >= self._started_ns:
                stamps = ()
                digest = ""
                log.warning(
                    "adapter %s was modified after the engine started, so its requests bypass the cache: "
                    "restart the engine, or load it with load_inplace",
                    lora.lora_name,
                )
            elif not (digest := checkpoint.checkpoint_digest(lora.lora_path)):
                log.warning(
                    "adapter %s is not a local checkpoint, so its requests bypass the cache: %s",
                    lora.lora_name,
                    lora.lora_path,
                )
            cached = self._adapters[key] = stamps, digest.encode()
        elif cached[0] != stamps and cached[1]:
            # The files changed after they were hashed. Clear the digest, so that this warns only once.
            log.warning("adapter %s has changed on disk, so its requests bypass the cache", lora.lora_name)
            cached = self._adapters[key] = cached[0], b""
        return cached[1]
