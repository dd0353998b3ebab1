"""Tests how the GPU check judges the CUDA contexts of an engine's workers."""

from __future__ import annotations

import runpy
from typing import Any

import pytest
from launcher import ROOT

judge = runpy.run_path(str(ROOT / "bench/gpucheck/contexts.py"))["judge"]


def workers(*active: list[int]) -> list[dict[str, Any]]:
    return [{"own": rank, "active": gpus} for rank, gpus in enumerate(active)]


@pytest.mark.parametrize(
    ("ours", "baseline", "passes", "reason"),
    [
        (workers([0], [1]), None, True, "no worker has"),
        (workers([0], [0, 1]), workers([0], [0, 1]), True, "no worker has"),
        (workers([0], [0, 1]), workers([0, 1], [1]), False, "worker 1 on GPU 0"),
        (workers([0, 1]), workers([0]), False, "worker 0 on GPU 1"),
        (workers([0]), None, True, "cannot tell"),
        (workers([0], [0, 1]), None, True, "cannot tell"),
        (workers([0], [0, 1]), [{"error": "CUDA error 3"}], True, "cannot tell"),
        ([{"error": "CUDA error 3"}], workers([0], [1]), True, "cannot tell"),
    ],
)
def test_only_an_added_context_fails(ours: Any, baseline: Any, passes: bool, reason: str) -> None:
    passed, explanation = judge(ours, baseline)
    assert passed == passes
    assert reason in explanation
