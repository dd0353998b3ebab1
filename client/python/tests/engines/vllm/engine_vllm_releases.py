"""Checks each supported vLLM release, from its source on PyPI.

The releases in SHARED_FORMATS must have the same code for hashing and for writing KV. And each release's scheduler must
pass the startup check, and behave as the rules for stalls and shared loads expect. It is pure Python, so it runs
in the pinned environment.
"""

from __future__ import annotations

import ast
import functools
import html
import re
import subprocess
import sys
import tarfile
import urllib.parse
import urllib.request
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from kvtier._integration.releases import VLLM

with mock.patch.dict(sys.modules, vllm=SimpleNamespace()):
    from kvtier.vllm.release import SHARED_FORMATS

INDEX = "https://pypi.org/simple/vllm/"

# Definitions, as FILE:NAME, that all releases of a format must share.
_KEYS = ("generate_block_hash_extra_keys", "_gen_mm_extra_hash_keys", "_gen_lora_extra_hash_keys")
COMMON = [
    *(f"vllm/v1/core/kv_cache_utils.py:{name}" for name in ("hash_block_tokens", "init_none_hash", *_KEYS)),
    "vllm/v1/core/kv_cache_utils.py:_gen_prompt_embeds_extra_hash_keys",
    *(f"vllm/utils/hashing.py:{name}" for name in ("sha256", "sha256_cbor", "xxhash", "xxhash_cbor")),
    "vllm/model_executor/layers/rotary_embedding/base.py:RotaryEmbedding.forward_static",
    "vllm/model_executor/layers/rotary_embedding/base.py:RotaryEmbeddingBase._compute_cos_sin_cache",
    "vllm/model_executor/layers/rotary_embedding/base.py:RotaryEmbeddingBase._compute_inv_freq",
    "vllm/model_executor/layers/rotary_embedding/llama3_rope.py:Llama3RotaryEmbedding",
    "vllm/model_executor/layers/rotary_embedding/yarn_scaling_rope.py:YaRNScalingRotaryEmbedding",
]
_CUDA = [
    "vllm/_custom_ops.py:reshape_and_cache_flash",
    "csrc/cache_kernels.cu:reshape_and_cache_flash_kernel",
    "csrc/cache_kernels.cu:CopyWithScaleOp",
]
EVIDENCE = {
    "FLASH_ATTN": ["vllm/v1/attention/backends/flash_attn.py:FlashAttentionImpl.do_kv_cache_update", *_CUDA],
    "FLASHINFER": ["vllm/v1/attention/backends/flashinfer.py:FlashInferImpl.do_kv_cache_update", *_CUDA],
    "TRITON_ATTN": [
        "vllm/v1/attention/backends/triton_attn.py:TritonAttentionImpl.do_kv_cache_update",
        "vllm/v1/attention/ops/triton_reshape_and_cache_flash.py:triton_reshape_and_cache_flash",
        "vllm/v1/attention/ops/triton_reshape_and_cache_flash.py:reshape_and_cache_kernel_flash",
    ],
    "LlamaForCausalLM": ["vllm/model_executor/models/llama.py:LlamaAttention.forward"],
    "MistralForCausalLM": ["vllm/model_executor/models/mistral.py:MistralAttention.forward"],
    "MixtralForCausalLM": ["vllm/model_executor/models/mixtral.py:MixtralAttention.forward"],
    "Qwen3MoeForCausalLM": ["vllm/model_executor/models/qwen3_moe.py:Qwen3MoeAttention.forward"],
    "Gemma3ForCausalLM": ["vllm/model_executor/models/gemma3.py:Gemma3Attention.forward"],
    "GptOssForCausalLM": ["vllm/model_executor/models/gpt_oss.py:OAIAttention.forward"],
    "Glm4MoeForCausalLM": ["vllm/model_executor/models/glm4_moe.py:Glm4MoeAttention.forward"],
    "MiniMaxM2ForCausalLM": ["vllm/model_executor/models/minimax_m2.py:MiniMaxM2Attention.forward"],
}
CHANGED = "vllm/model_executor/models/qwen3.py:Qwen3Attention.forward"  # in 0.35
SCHEDULER_TESTS = ("engine_vllm_hooks.py", "engine_vllm_stalls.py", "engine_vllm_shared_loads.py")


@functools.cache
def sources(release: tuple[int, int]) -> dict[str, str]:
    """Return the Python package and the other files that the evidence names, from the first version of a release."""
    wanted = {item.partition(":")[0] for items in EVIDENCE.values() for item in items}
    with urllib.request.urlopen(INDEX, timeout=180) as response:
        link = re.search(r'href="([^"]*vllm-{}\.{}\.0\.tar\.gz)'.format(*release), response.read().decode())
    assert link is not None, f"vLLM {release} has no source distribution"

    with (
        urllib.request.urlopen(urllib.parse.urljoin(INDEX, html.unescape(link[1])), timeout=180) as response,
        tarfile.open(fileobj=response, mode="r|gz") as archive,
    ):
        return {
            path: archive.extractfile(member).read().decode()
            for member in archive
            if (path := member.name.partition("/")[2]) in wanted or re.fullmatch(r"vllm/[\w/]+\.py", path)
        }


def definition(release: tuple[int, int], item: str) -> str:
    """Return a definition's code. That of a Python one has no comments or docstrings."""
    path, _, name = item.partition(":")
    text = sources(release)[path]
    if path.endswith(".cu"):
        return re.search(rf"(?ms)^(__global__ void|struct) {name}\b.*?^}}", text)[0]

    node = ast.parse(text)
    for part in name.split("."):
        node = next(child for child in node.body if getattr(child, "name", "") == part)
    for inner in ast.walk(node):
        if isinstance(inner, ast.FunctionDef | ast.ClassDef) and ast.get_docstring(inner):
            inner.body[0] = ast.Pass()
    return ast.unparse(node)


@pytest.mark.parametrize(
    ("releases", "items"),
    [
        pytest.param(
            shared.releases, EVIDENCE[subject] if subject else COMMON, id=f"{shared.name} {subject or 'common'}"
        )
        for shared in SHARED_FORMATS
        for subject in ("", *shared.backends, *shared.architectures)
    ],
)
def test_listed_releases_have_the_same_code(releases: tuple[tuple[int, int], ...], items: list[str]) -> None:
    for item in items:
        for release in releases[1:]:
            assert definition(release, item) == definition(releases[0], item), f"{item} has changed in {release}"


def test_changed_code_is_noticed() -> None:
    assert definition((0, 34), CHANGED) != definition((0, 35), CHANGED)


# `make test-engine-traffic` runs the same tests on the newest release.
@pytest.mark.parametrize("minor", range(VLLM.oldest[1], VLLM.newest[1]))
def test_scheduler_ends_stalls_and_shares_loads(tmp_path: Path, minor: int) -> None:
    for path, text in sources((0, minor)).items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)

    # The working directory comes first on the path, so this release hides the installed one.
    program = f"import sys, pytest, vllm; assert vllm.__version__ == '0.{minor}.0'; sys.exit(pytest.main())"
    tests = [Path(__file__).with_name(name) for name in SCHEDULER_TESTS]
    subprocess.run([sys.executable, "-c", program, "--tb=short", *tests], cwd=tmp_path, check=True, timeout=1800)
