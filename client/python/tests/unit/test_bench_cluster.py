"""Tests the requests of `make bench-cluster`, and the conversion of its trace."""

from __future__ import annotations

import gzip
import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from engine_vllm_child import BLOCK
from launcher import ROOT

SCRIPTS = ROOT / "bench/scripts"

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(SCRIPTS)
    import agent_trace
    from cluster import workload
    from cluster.cases import MODELS, WINDOWS, Scenario

SCENARIO = Scenario(copies=1, warm_up=10, requests=20)


def row(index: int, blocks: list[int]) -> dict[str, Any]:
    """Return a trace's row with these whole blocks of the engine, a tail that depends on index, and a long reply."""
    parts = MODELS[SCENARIO.model].block_tokens // workload.TRACE_BLOCK_TOKENS
    return {
        "timestamp": index,
        "input_length": (len(blocks) * BLOCK + index % BLOCK) * workload.scale_of(SCENARIO),
        "output_length": 10_000,
        "hash_ids": [block * parts + part for block in blocks for part in range(parts)],
    }


@pytest.fixture
def trace() -> list[dict[str, Any]]:
    """Requests of one block each, which share nothing."""
    return [row(index, [index]) for index in range(6000)]


@pytest.mark.parametrize(("pause", "added_requests"), [(5, 0), (1000, 1)])
@pytest.mark.parametrize("window", WINDOWS)
def test_earlier_blocks_are_in_the_warm_up_and_not_in_the_minimum(
    trace: list[dict[str, Any]], window: int, pause: int, added_requests: int
) -> None:
    start = WINDOWS[window]
    trace[start] = row(start, [start - pause, start])

    requests = workload.build(trace, SCENARIO, window)

    warm_up, resumed = requests[: -SCENARIO.requests], requests[-SCENARIO.requests]
    assert len(warm_up) == SCENARIO.warm_up + added_requests
    assert warm_up[resumed.follows].blocks == resumed.blocks[:-1]
    assert resumed.minimum_prefill == BLOCK + start % BLOCK


def test_copies_share_no_blocks(trace: list[dict[str, Any]]) -> None:
    assert {request.new_blocks for request in workload.build(trace, Scenario(), 1)} == {1}


def test_smaller_blocks_keep_the_lengths_and_the_conversations(trace: list[dict[str, Any]]) -> None:
    start = WINDOWS[1]
    for index, blocks in enumerate(([9000, 9001], [9000, 9002], [9000, 9001, 9003]), start):
        trace[index] = row(0, blocks) | {"timestamp": index}

    requests = workload.build(trace, Scenario("windowed", copies=1, warm_up=0, requests=3), 1)

    assert [(len(each.blocks), each.new_blocks) for each in requests] == [(4, 4), (4, 2), (6, 2)]
    assert [each.conversation for each in requests] == [0, 1, 0]


def test_batch_job_is_steady_and_repeats_no_block(trace: list[dict[str, Any]]) -> None:
    requests = workload.build(trace, Scenario(copies=1, warm_up=0, requests=90, batch_interval=8), 1)

    jobs = [index for index, request in enumerate(requests) if len(request.blocks) == 16]
    assert jobs == list(range(jobs[0], 90, 9))
    assert len(jobs) == 10
    assert all(request.new_blocks == len(request.blocks) for request in requests)


def test_chat_workload_names_its_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVTIER_TRACES", str(tmp_path))
    assert workload.find_chat_workload() == ("chat", "the generated chat workload")

    other = tmp_path / "conversation_trace.jsonl"
    other.write_bytes(b"{}")
    assert workload.find_chat_workload() == (str(other), f"a trace with SHA-256 {hashlib.sha256(b'{}').hexdigest()}")


def test_no_reply_completes_a_block(trace: list[dict[str, Any]]) -> None:
    computed = {request.tail_tokens + request.reply_tokens - 1 for request in workload.build(trace, SCENARIO, 1)}
    assert computed == {BLOCK - 1}


@pytest.mark.parametrize("scenario", [Scenario(copies=1, warm_up=2000), Scenario(copies=1, warm_up=0, requests=5000)])
def test_short_trace_is_refused(trace: list[dict[str, Any]], scenario: Scenario) -> None:
    with pytest.raises(ValueError, match="the trace has 1500 requests before window 1 and 4500 from there on"):
        workload.build(trace, scenario, 1)


def convert(clone: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, SCRIPTS / "agent_trace.py", clone, clone / "out"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_public_sessions_give_the_documented_digest(tmp_path: Path) -> None:
    archive = Path(os.environ.get("KVTIER_TRACES", tmp_path), "agent_sessions.tar.xz")
    if not archive.is_file():
        pytest.skip(f"needs {archive.name} in KVTIER_TRACES; see docs/benchmark-methods.md")
    subprocess.run([sys.executable, "-m", "tarfile", "--extract", archive, tmp_path], check=True)

    result = convert(tmp_path)

    assert result.returncode == 0, result.stderr
    digest = hashlib.sha256(gzip.decompress((tmp_path / "out/agent_trace.jsonl.gz").read_bytes())).hexdigest()
    assert digest in (ROOT / "docs/benchmark-methods.md").read_text()


@pytest.mark.parametrize(("missing", "message"), [(0, "the trace has SHA-256"), (1, "trace_0003.json")])
def test_other_sessions_are_refused(tmp_path: Path, missing: int, message: str) -> None:
    (tmp_path / "traces").mkdir()
    content = json.dumps({"requests": [{"t": 0, "in": 64, "out": 1, "hash_ids": [1]}]})
    for session in agent_trace.SESSIONS[missing:]:
        (tmp_path / f"traces/trace_{session}.json").write_text(content)

    result = convert(tmp_path)

    assert result.returncode == 1
    assert message in result.stderr
    assert agent_trace.COMMIT in result.stderr
    assert not (tmp_path / "out").exists()
