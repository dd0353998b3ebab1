"""Block hashes compatible with vLLM and SGLang, and page checksums (see docs/reference/formats.md)."""

from __future__ import annotations

import hashlib
import operator
import struct
from collections.abc import Iterator, Sequence
from typing import TypeAlias, cast

import blake3
import cbor2
import numpy as np
import numpy.typing as npt
import xxhash

from kvtier.errors import InvalidError

VLLM_SHA256 = "vllm/sha256_cbor"
VLLM_XXHASH = "vllm/xxhash_cbor"
SGLANG = "sglang/sha256"
VLLM_DEFAULT_SEED = "vllm-none-hash"
CHUNK_BYTES = 64 << 10  # unit of the page checksum

# An extra key of a vLLM block: a LoRA name, a cache salt, a multimodal item with its start offset,
# or a digest of prompt embeddings.
ExtraKey: TypeAlias = "str | bytes | tuple[str, int]"


def block_hash(engine_hash: bytes) -> bytes:
    """Convert an engine's prefix hash to a 32-byte block hash.

    Args:
        engine_hash: A hash of 16 to 64 bytes.

    Returns:
        The input if it has 32 bytes, otherwise BLAKE3(length, input).

    Raises:
        InvalidError: The length is out of range.
    """
    if len(engine_hash) == 32:
        return bytes(engine_hash)
    if not 16 <= len(engine_hash) <= 64:
        raise InvalidError(f"engine hash of {len(engine_hash)} bytes, want 16 to 64")
    return blake3.blake3(struct.pack("<I", len(engine_hash)) + engine_hash).digest()


class VLLMChain:
    """vLLM's chain of block hashes, over the canonical CBOR of (parent, tokens, extra keys)."""

    def __init__(self, algorithm: str = VLLM_SHA256, seed: str = VLLM_DEFAULT_SEED) -> None:
        if algorithm not in (VLLM_SHA256, VLLM_XXHASH):
            raise InvalidError(f"hash algorithm {algorithm!r}, want {VLLM_SHA256} or {VLLM_XXHASH}")
        self._use_sha256 = algorithm == VLLM_SHA256
        self.digest = self._hash(cbor2.dumps(seed, canonical=True))  # parent of the next block

    def next(self, tokens: Sequence[int], extra: Sequence[ExtraKey] = ()) -> bytes:
        """Append a full block to the chain.

        Args:
            tokens: The block's token IDs.
            extra: The block's extra keys, if any.

        Returns:
            The block's hash as vLLM computes it.

        Raises:
            InvalidError: A token is negative or exceeds 64 bits.
        """
        token_ids = [operator.index(token) for token in tokens]  # cbor2 rejects numpy integers
        if token_ids and (min(token_ids) < 0 or max(token_ids) >= 1 << 64):
            raise InvalidError("a token is negative or exceeds 64 bits")

        self.digest = self._hash(cbor2.dumps((self.digest, token_ids, list(extra) or None), canonical=True))
        return self.digest

    def _hash(self, data: bytes) -> bytes:
        return hashlib.sha256(data).digest() if self._use_sha256 else xxhash.xxh3_128_digest(data)


class SGLangChain:
    """SGLang's chain of page hashes: SHA-256 over the parent hash and the tokens."""

    def __init__(self) -> None:
        self._parent = b""

    def next(self, tokens: Sequence[int]) -> bytes:
        """Append a page of tokens to the chain and return its hash."""
        self._parent = hashlib.sha256(self._parent + struct.pack(f"<{len(tokens)}I", *tokens)).digest()
        return self._parent


def hash_tokens(tokens: Sequence[int], block_tokens: int, seed: str = VLLM_DEFAULT_SEED) -> list[bytes]:
    """Hash a prompt with vLLM's sha256_cbor algorithm.

    Args:
        tokens: The prompt's token IDs.
        block_tokens: Tokens per block.
        seed: The seed of the chain.

    Returns:
        One hash per full block.
    """
    chain = VLLMChain(VLLM_SHA256, seed)
    return [chain.next(block) for block in full_blocks(tokens, block_tokens)]


def full_blocks(tokens: Sequence[int], block_tokens: int) -> Iterator[Sequence[int]]:
    """Yield the full blocks of a prompt, omitting a trailing partial block."""
    for start in range(0, len(tokens) - block_tokens + 1, block_tokens):
        yield tokens[start : start + block_tokens]


def page_checksum(page: bytes | memoryview | npt.NDArray[np.uint8]) -> int:
    """XXH3-64 over the XXH3-64 values of the 64 KiB chunks, seeded with the length of the page."""
    view = page if isinstance(page, memoryview) else memoryview(cast(bytes, page))
    sums = [
        xxhash.xxh3_64_intdigest(view[offset : offset + CHUNK_BYTES]) for offset in range(0, len(view), CHUNK_BYTES)
    ]
    return xxhash.xxh3_64_intdigest(struct.pack(f"<{len(sums)}Q", *sums), seed=len(view))
