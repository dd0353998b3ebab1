"""Which vLLM releases are tested, and which of them can share pages.

This module imports nothing but vLLM's version, so that it loads under any release.
CONTRIBUTING.md has the steps for adding one.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass

import vllm

from kvtier._integration.releases import VLLM

OLDEST, NEWEST = VLLM.oldest, VLLM.newest
SUPPORTED_VERSIONS = str(VLLM)


@dataclass(frozen=True)
class SharedFormat:
    """Releases that compute the same block hashes and store plain attention in the same way.

    `make test-vllm-releases` compares the source code that does this for each backend and architecture.
    """

    name: str  # stands for the release in namespaces; keep it when a release joins
    releases: tuple[tuple[int, int], ...]
    backends: tuple[str, ...]
    architectures: tuple[str, ...]


_ARCHITECTURES = (
    *("LlamaForCausalLM", "MistralForCausalLM", "MixtralForCausalLM", "Qwen3MoeForCausalLM"),
    *("Gemma3ForCausalLM", "GptOssForCausalLM", "Glm4MoeForCausalLM", "MiniMaxM2ForCausalLM"),
)
SHARED_FORMATS = (
    SharedFormat("0.33+", ((0, 33), (0, 34), (0, 35), (0, 36)), ("FLASH_ATTN", "TRITON_ATTN"), _ARCHITECTURES),
    SharedFormat("0.33-0.35", ((0, 33), (0, 34), (0, 35)), ("FLASHINFER",), _ARCHITECTURES),
)


def current() -> tuple[int, int]:
    """Return vLLM's major and minor version, or (0, 0) for a build without one."""
    match = re.match(r"(\d+)\.(\d+)", vllm.__version__)
    return (int(match[1]), int(match[2])) if match else (0, 0)


def is_tested() -> bool:
    return OLDEST <= current() <= NEWEST


def name() -> str:
    """Return the release for use in a namespace. An untested one shares with no other build."""
    return "{}.{}".format(*current()) if is_tested() else f"untested-{vllm.__version__[:64]}"


def format_name(backends: Collection[str], architectures: Collection[str]) -> str:
    """Like `name`, but the same for all releases that are listed with these backends and architectures."""
    for shared in SHARED_FORMATS:
        is_listed = set(backends) <= set(shared.backends) and set(architectures) <= set(shared.architectures)
        if current() in shared.releases and is_listed and backends and architectures:
            return shared.name
    return name()


def untested_reason(setting: str) -> str:
    """Explain why the adapter does not run on this untested release. setting would allow it."""
    return (
        f"vLLM {vllm.__version__} is untested; kvtier works with {SUPPORTED_VERSIONS}: install one of them, "
        f'upgrade kvtier, or set "{setting}": true'
    )
