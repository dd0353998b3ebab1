"""Tests how the GPU check judges versions, failed parts and the CUDA contexts of an engine's workers."""

from __future__ import annotations

import importlib
import json
import os
import runpy
import subprocess
import sys
from pathlib import Path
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


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The module run.py."""
    monkeypatch.syspath_prepend(ROOT / "bench/gpucheck")
    return importlib.import_module("run")


@pytest.mark.parametrize(
    ("part", "failure", "passes"),
    [
        ("offloading", "ValueError: no such model", True),
        ("none", "ended with status -9 and no result", True),
        ("none", "skipped", False),
        ("kvtier", "long load: loaded", False),
    ],
)
def test_only_a_baseline_may_fail(run: Any, part: str, failure: str, passes: bool) -> None:
    summary = run.summarize({part: {"failures": [failure]}}, {}, run.parse_args([]))
    assert summary["verdict"] == ("full check passed" if passes else "full check FAILED")
    assert summary["missing_baselines" if passes else "failures"] == [f"{part}: {failure}"]


def test_report_names_an_issue_form_that_exists(run: Any) -> None:
    form = run.summarize({}, {}, run.parse_args([]))["send_to"].partition("?template=")[2]
    assert (ROOT / ".github/ISSUE_TEMPLATE" / form).is_file()


@pytest.mark.parametrize(
    ("bandwidth", "expected"),
    [
        (None, "not measured, because the part kvtier"),
        ({"not_measured": ["queued: loaded"]}, "were not met: queued: loaded"),
        ({"alone_gb_per_s": 20, "queued_gb_per_s": 5, "queued_vs_alone": 0.25}, "20 GB/s alone, 5 GB/s while"),
    ],
)
def test_bandwidth_is_shown_only_if_it_was_measured(run: Any, bandwidth: Any, expected: str) -> None:
    assert expected in run.describe_bandwidth(bandwidth)


@pytest.mark.parametrize("separator", [[], ["--"]])
def test_other_flags_go_to_the_engine(run: Any, separator: list[str]) -> None:
    flags = ["--quantization", "fp8", "--attention-config", '{"backend": "FLASHINFER"}', "-dcp", "8"]
    args = run.parse_args(["--model", "m", "--only", "kvtier", *separator, *flags, "-tp", "8"])
    assert (args.model, args.only, args.tensor_parallel_size, args.engine_flags) == ("m", ["kvtier"], 8, flags)


@pytest.mark.parametrize(
    ("torch_cuda", "driver", "problem"),
    [("13.0", (12, 8), "upgrade the driver"), ("12.9", (12, 4), ""), ("12.9", (13, 0), ""), (None, (13, 0), "without")],
)
def test_driver_must_fit_pytorch(
    run: Any, monkeypatch: pytest.MonkeyPatch, torch_cuda: str, driver: tuple[int, int], problem: str
) -> None:
    monkeypatch.setattr(run.contexts, "driver_version", lambda: driver)
    found = run.versions.find_driver_problem({"torch_cuda": torch_cuda})
    assert problem in found if problem else not found


def test_amd_is_referred_to_the_check_of_hits(run: Any) -> None:
    assert "kvtier.check --engine" in run.versions.find_driver_problem({"torch_cuda": None, "torch_hip": "7.0"})


def test_unsupported_vllm_ends_the_check_at_once(tmp_path: Path) -> None:
    (tmp_path / "vllm-0.20.1.dist-info").mkdir()
    (tmp_path / "vllm-0.20.1.dist-info/METADATA").write_text("Name: vllm\nVersion: 0.20.1\n")
    command = [sys.executable, ROOT / "bench/gpucheck/run.py"]
    result = subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tmp_path)}, timeout=120)
    report = json.loads((tmp_path / "report.json").read_text())
    assert (result.returncode, list(report["parts"])) == (1, ["versions"])
    assert report["failures"][0].startswith("versions: vLLM 0.20.1 is not supported: run pip install 'vllm>=")
