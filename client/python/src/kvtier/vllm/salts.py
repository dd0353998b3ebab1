"""Salts vLLM's block hashes with the inputs that they do not cover.

vLLM hashes tokens, cache salts, images and a LoRA adapter's name and path. It does not cover the
adapter's weights, the layers that it applies to, or weight updates in a running engine.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Hashable, Iterable
from typing import TYPE_CHECKING

import blake3
import numpy as np

from kvtier._integration.logs import log_failure
from kvtier.hashing import block_hash
from kvtier.types import BLOCK_HASH_BYTES, unpack_hashes

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.lora.request import LoRARequest
    from vllm.v1.core.kv_cache_utils import BlockHash
    from vllm.v1.kv_offload.base import OffloadKey
    from vllm.v1.request import Request

log = logging.getLogger("kvtier")

_MAX_ADAPTERS = 4096  # between two resets; the pages of further adapters are private
_BASE = "the model"  # the key of blocks that no adapter affects


def salted_hashes(hashes: Iterable[BlockHash | OffloadKey], salt: bytes) -> list[bytes]:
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


def media_is_unhashed(vllm_config: VllmConfig) -> bool:
    """Return whether vLLM identifies media by a counter, whose values collide between engines."""
    media = vllm_config.model_config.multimodal_config
    return not (media is None or media.mm_processor_cache_gb or vllm_config.cache_config.enable_prefix_caching)


def lora_settings(vllm_config: VllmConfig) -> str:
    """Describe how the engine applies LoRA adapters. Empty if LoRA is disabled."""
    lora = vllm_config.lora_config
    if lora is None:
        return ""
    modules = lora.target_modules and sorted(set(lora.target_modules))  # None means all modules

    # A vLLM without this option applies an adapter's embeddings.
    applies_embeddings = getattr(lora, "enable_embedding_modules", True)
    return f"{modules} {lora.lora_dtype} embeddings={applies_embeddings} "


class _Origins:
    """Records which weights have computed the entries of one of vLLM's caches, since it was last empty.

    A key stands for the entries that vLLM would reuse for each other.
    """

    def __init__(self) -> None:
        self.digests: dict[Hashable, bytes | None] = {}  # None if the weights are unknown, or more than one
        self.changes = 0  # of digests

    def add(self, key: Hashable, digest: bytes | None) -> bool:
        """Record that weights compute entries, and return whether no others have done so under that key."""
        if key not in self.digests and len(self.digests) > _MAX_ADAPTERS:
            return False
        recorded = digest if self.digests.get(key, digest) == digest else None
        if key not in self.digests or self.digests[key] != recorded:
            self.digests[key] = recorded
            self.changes += 1
        return recorded is not None

    def clear(self) -> None:
        self.digests.clear()
        self.changes += 1


class HashSalts:
    """Decides the salt of each request's block hashes from digests of the weights. It does no I/O.

    A request builds on the blocks and media embeddings in vLLM's own caches. Its salt therefore names
    its weights only if those have computed all such entries. Otherwise it is private: a random value
    that no other engine has.

    Attributes:
        base: The salt of text requests without an adapter. Empty for the original weights.
        is_private: Whether base is private.
    """

    def __init__(self, lora: str = "", unhashed_media: bool = False, adapts_media: bool = False) -> None:
        """lora is the result of `lora_settings`, and unhashed_media that of `media_is_unhashed`.

        adapts_media is whether adapters also apply to the encoder of images, video and audio.
        """
        self._lora_settings = lora.encode()
        self._unhashed_media = unhashed_media
        self._adapts_media = adapts_media
        self._blocks = _Origins()
        self._embeddings = _Origins()
        self._original: bytes | None = None
        self._weights: bytes | None = None
        self._private = b""
        self.base = b""
        self.is_private = False

    @classmethod
    def from_config(cls, vllm_config: VllmConfig) -> HashSalts:
        unhashed_media = media_is_unhashed(vllm_config)
        if unhashed_media:
            log.warning(
                "vLLM does not hash media with prefix caching off and --mm-processor-cache-gb 0: "
                "requests with images, video or audio bypass the cache"
            )
        lora = vllm_config.lora_config
        return cls(lora_settings(vllm_config), unhashed_media, lora is not None and lora.enable_tower_connector_lora)

    def start(self, digest: bytes | None) -> None:
        """Set the weights that the namespace names. With None, they may be others, and the engine never shares."""
        self._original = digest
        self.is_private = digest is None
        self.set_weights(digest)

    @property
    def can_share(self) -> bool:
        """Whether some digest would let the engine share pages, without a further reset."""
        return self._original is not None and self._blocks.digests.get(_BASE, b"") is not None

    def set_weights(self, digest: bytes | None) -> None:
        """Set the weights that compute from now on. None means unknown."""
        was_private, previous = self.is_private, self.base
        self._weights = digest
        self._private = os.urandom(16)  # the weights behind the last one may have changed
        self.is_private = not self._blocks.add(_BASE, digest) or self._original is None
        if self.is_private or digest is None:
            self.base = self._private
        else:
            self.base = b"" if digest == self._original else digest

        if self.is_private and not was_private:
            log.warning(
                "the weights have changed or are unknown, and the engine's own cache may have older blocks: "
                "it shares no pages until its prefix cache is reset, or in some setups until it restarts"
            )
        elif not self.is_private and self.base != previous:
            log.info("sharing pages with the engines that have %s weights", "the same new" if self.base else "original")

    @property
    def version(self) -> Hashable:
        """While this stays equal, repeating a call of `for_request` records nothing new and has the same result."""
        return self._private, self._blocks.changes, self._embeddings.changes  # set_weights renews the first

    def is_shared(self, salt: bytes) -> bool:
        """Return whether a current result of `for_request` names the weights, instead of being private."""
        return not salt.startswith(self._private)

    def clear_blocks(self) -> None:
        """Note that the prefix cache is empty. Call `set_weights` before it is used again."""
        self._blocks.clear()

    def clear_embeddings(self) -> None:
        """Note that the encoder cache is empty."""
        self._embeddings.clear()

    def has_seen(self, lora: LoRARequest) -> bool:
        """Return whether an adapter has been used since the prefix cache was empty."""
        return _adapter_key(lora) in self._blocks.digests

    def last_digest(self, lora: LoRARequest) -> bytes | None:
        """Return the one digest with which an adapter has been used since then, if any."""
        return self._blocks.digests.get(_adapter_key(lora))

    def for_request(self, request: Request, adapter: bytes | None) -> bytes | None:
        """Record that a request uses the current weights, and return its salt.

        Args:
            adapter: The digest of the request's adapter. None if it has no adapter or that is unknown.

        Returns:
            None if the request's media cannot be identified.
        """
        lora = request.lora_request
        is_pure = True
        suffix = b""
        if lora is not None:
            was_pure = not self.has_seen(lora) or self.last_digest(lora) is not None
            is_pure = self._blocks.add(_adapter_key(lora), adapter)
            suffix = self._lora_settings + (adapter or b"")
            if was_pure and not is_pure:
                log_failure(
                    f"sharing the pages of adapter {lora.lora_name}",
                    "it was replaced, is loaded with load_inplace or is unknown: reset the prefix cache",
                )

        if request.mm_features:
            name = lora.lora_name if lora is not None and self._adapts_media else ""
            encoder = adapter if name else b""
            is_fresh = self._embeddings.add(
                name, None if encoder is None else self._weights and self._weights + encoder
            )
            is_pure &= self._blocks.add(name.encode(), b"" if is_fresh else None)
            if not is_pure and not is_fresh and not self.is_private:
                log_failure("sharing the pages of media", "reset the encoder cache and the prefix cache")
            if self._unhashed_media:
                return None
        return (self.base if is_pure else self._private) + suffix


def _adapter_key(lora: LoRARequest) -> tuple[str, str]:
    """Return what vLLM's hashes cover of an adapter."""
    return lora.lora_name, lora.lora_path
