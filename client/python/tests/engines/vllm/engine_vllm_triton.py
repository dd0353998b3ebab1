"""Runs the GPU check of the connector without a GPU, on the official vLLM wheel.

vLLM's GPU model runner and its Triton attention kernel run in Triton's interpreter. The node's HBM
tier is on the stub CUDA driver, which lets the CPU read device memory here. This checks scheduling,
block-table translation and address arithmetic, but not streams or CUDA graphs.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch
from engine_vllm_child import ENVIRONMENT
from launcher import ROOT, Nodes
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.attention.backends.registry import AttentionBackendEnum


def test_triton_backend_reads_the_device_pool(nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = tmp_path / "libcuda.so.1"
    driver.symlink_to(Path(os.environ["KVTIER_CUDA_STUB"]).resolve())
    with monkeypatch.context() as patch:
        patch.setenv("LD_LIBRARY_PATH", str(tmp_path))
        node = nodes(hbm="64MiB", device="cuda:0")
    monkeypatch.setattr("kvtier._memory.cuda._LIBRARY", str(driver))
    monkeypatch.setenv("CUDA_STUB_CPU", "1")
    monkeypatch.setenv("KVTIER_SOCKET", node.socket)
    os.environ.update(ENVIRONMENT)

    # Make the CPU platform choose what a GPU would. The wheel has none of vLLM's CPU operators.
    monkeypatch.setattr(
        CpuPlatform, "get_attn_backend_cls", lambda *_, **__: AttentionBackendEnum.TRITON_ATTN.get_path()
    )
    monkeypatch.setattr("kvtier.vllm.inplace.support.block_major_layout", lambda _: "BLNHC")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (9, 0))
    monkeypatch.setattr(torch.ops._C, "init_cpu_memory_env", lambda _: None, raising=False)

    monkeypatch.syspath_prepend(ROOT / "bench/gpucheck")
    import vllm_check

    options = {"dtype": "float32", "enforce_eager": True, "compilation_config": {"custom_ops": ["none"]}}
    llm = vllm_check.start_engine(str(tmp_path / "model"), **options)
    try:
        result = vllm_check.compare_with_own_cache(llm)
    finally:
        llm.llm_engine.engine_core.shutdown()
    assert all(result["checks"].values()), result
