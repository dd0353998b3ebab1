"""Runs the examples as subprocesses, the way a new user would."""

from __future__ import annotations

import argparse
import contextlib
import http.server
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from engine_vllm import save_checkpoint
from engine_vllm_child import transfer_config
from engine_vllm_models import mamba_hybrid
from launcher import BINARY, ROOT, Node, Nodes

EXAMPLES = ROOT / "examples"
sys.path.insert(0, str(EXAMPLES))

import model as example  # noqa: E402

QUESTION = "What is this document?"


@pytest.fixture
def node() -> Iterator[Node]:
    factory = Nodes()
    yield factory(ram="512MiB")
    factory.close()


def run_script(args: list[str], **settings: str) -> str:
    """Run Python with args and extra environment variables, and return its standard output."""
    env = {**os.environ, "VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", **settings}
    result = subprocess.run([sys.executable, *args], capture_output=True, text=True, timeout=1200, env=env)
    assert result.returncode == 0, result.stdout[-3000:] + result.stderr[-6000:]
    return result.stdout


def parse_answers(output: str) -> list[tuple[int, int, str]]:
    """Return (cached tokens, prompt tokens, generated text) for each answer."""
    answers = re.findall(r"(\d+) of (\d+) prompt tokens were not computed, [\d.]+ s\nanswer: ?(.*)", output)
    assert answers, output
    return [(int(hit), int(tokens), answer) for hit, tokens, answer in answers]


def run_example(script: str, node: Node, **settings: str) -> list[tuple[int, int, str]]:
    return parse_answers(run_script([str(EXAMPLES / script), f"--socket={node.socket}"], **settings))


@pytest.mark.rehearsal
def test_pretrained_model_output_is_unchanged_by_hits(node: Node) -> None:
    """On a miss and on a hit, the example prints the same answer as transformers without kvtier."""
    model_path = example.pretrained()
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_path)
    args = argparse.Namespace(text=EXAMPLES.parent / "LICENSE", question=QUESTION)
    ids = torch.tensor([example.prompt(tokenizer, args)])
    reference = transformers.AutoModelForCausalLM.from_pretrained(model_path, dtype=torch.float32).eval()
    out = reference.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=24, do_sample=False)
    want = tokenizer.decode(out[0, ids.shape[1] :], skip_special_tokens=True)
    assert "license" in want.lower(), want

    length = ids.shape[1]
    for hit in (0, (length - 1) // 32 * 32):
        assert run_example("transformers_prefix.py", node) == [(hit, length, want.splitlines()[0])]


class BlockedDownloads(http.server.BaseHTTPRequestHandler):
    """A hub that serves model metadata but blocks file downloads."""

    def do_GET(self) -> None:
        is_metadata = self.path.startswith("/api/models/")
        self.send_response(200 if is_metadata else 403)
        self.end_headers()
        if is_metadata:
            self.wfile.write(json.dumps({"id": example.NAME, "sha": "0" * 40}).encode())

    do_HEAD = do_GET


@pytest.mark.rehearsal
def test_random_weights_are_used_without_hub(node: Node, tmp_path: Path) -> None:
    offline_env = {"HF_ENDPOINT": "http://127.0.0.1:9", "HF_HOME": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
    with http.server.HTTPServer(("127.0.0.1", 0), BlockedDownloads) as hub:
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        blocked_env = {**offline_env, "HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}"}
        output = run_script([str(EXAMPLES / "transformers_prefix.py"), f"--socket={node.socket}"], **blocked_env)
        hub.shutdown()

    assert "cannot download" in output
    assert "refused" not in output, "the hub must have been reached"
    assert "Random weights" in output
    ((first_hit, length, answer),) = parse_answers(output)
    assert first_hit == 0
    cached_tokens = (length - 1) // 32 * 32
    answers = run_example("transformers_prefix.py", node, **offline_env)
    assert answers == [(cached_tokens, length, answer)]


def test_vllm(node: Node) -> None:
    (first_hit, length, answer), second = run_example("vllm_prefix.py", node)
    assert first_hit == 0
    cached_tokens = (length - 1) // 128 * 128 - 128  # the last block is spot-checked
    assert second == (cached_tokens, length, answer)


def shell_blocks(page: str) -> list[str]:
    return re.findall(r"^```sh\n(.*?)^```", page, re.MULTILINE | re.DOTALL)


def run_steps(steps: list[str], directory: Path, log: Path) -> str:
    """Run a page's commands, which download the example model, in one shell. Return their output."""
    example.pretrained()  # fails if the hub cannot be reached, where the examples would use random weights
    path = f"{Path(BINARY).parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {name: value for name, value in os.environ.items() if not name.startswith(("KVTIER_", "VLLM_"))}
    env |= {"PATH": path, "VLLM_NO_USAGE_STATS": "1"}
    with log.open("w") as out:
        command = ["bash", "-ec", "".join(steps)]
        shell = subprocess.Popen(command, cwd=directory, env=env, stdout=out, stderr=out, start_new_session=True)
    try:
        assert shell.wait(1800) == 0, log.read_text()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
    return log.read_text()


def test_quick_start(tmp_path: Path) -> None:
    """Runs the page's commands as written, except the installation, which `make engines` has done."""
    page = (ROOT / "docs/quickstart.md").read_text()
    install, *steps = shell_blocks(page)
    requirements = re.search(r"uv pip install (.*) bin/wheel/\*\.whl", install)
    assert requirements[1] in (ROOT / ".ci/make/tools.mk").read_text()

    output = run_steps(steps, ROOT, tmp_path / "log")
    hits = r"\d+ of \d+ prompt tokens were cached|kvtier: adding .*|kvtier: \w+ tokens were served from the cache"
    assert re.findall(hits, output) == re.findall(hits, page), output
    cold, restarted, _ = re.findall(r"answer: (.*)", output)
    assert restarted == cold


@pytest.mark.rehearsal
def test_measure_guide(tmp_path: Path) -> None:
    """Runs the page's commands as written. The spot checks are random, so the counts vary a little."""
    output = run_steps(shell_blocks((ROOT / "docs/guides/measure.md").read_text()), tmp_path, tmp_path / "log")
    assert re.findall(r"Successful requests: +(\d+)", output) == ["40", "40"], output
    alone, with_kvtier = map(float, re.findall(r'source="local_compute"} (\S+)', output))
    assert with_kvtier < 0.6 * alone, output


@pytest.mark.parametrize("script", ["transformers_demo.py", "vllm_demo.py"])
@pytest.mark.rehearsal
def test_demos_hit_every_prefix(script: str) -> None:
    """The demos exit with 1 on a wrong token or a missing prefix."""
    output = run_script([str(EXAMPLES / script), f"--kvtier={BINARY}", "--tokens=256", "--rounds=1"])
    assert len(re.findall(r"^warm, .* 256 .* yes$", output, re.MULTILINE)) == 3, output


@pytest.fixture
def package(tmp_path: Path) -> Path:
    """The directory that `make gpu-check` builds."""
    subprocess.run(["make", "-C", ROOT, "gpu-check", f"GPU_CHECK={tmp_path}/package"], check=True)
    return tmp_path / "package"


def rehearse(package: Path, *args: str, **settings: str) -> dict[str, Any]:
    """Run the GPU check as process 1 of a PID namespace, and return its report."""
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "VLLM_CPU_CI_ENV": "1"}
    env |= {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind", **settings}
    container = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = [*container, package / "run.sh", "--rehearse", *args]
    result = subprocess.run(command, stdout=subprocess.PIPE, timeout=2400, env=env, cwd=package.parent)
    report: dict[str, Any] = json.loads(result.stdout)
    assert result.returncode == bool(report["failures"])
    assert all(part["processes_ended"] for part in report["parts"].values())
    return report


@pytest.mark.rehearsal
def test_gpu_check_finds_a_context_on_another_gpu(package: Path) -> None:
    """The quick check takes two GPUs, and starts an engine without kvtier to compare with."""
    with (package / "python/kvtier/vllm/worker.py").open("a") as worker:
        worker.write(f"from kvtier._memory.cuda import Device\nDevice(library='{package}/libcuda-stub.so')\n")
    report = rehearse(package, "--quick", CUDA_STUB_DEVICES="2")
    assert report["failures"] == ["kvtier: kvtier adds a CUDA context: worker 1 on GPU 0"]


@pytest.mark.rehearsal
def test_gpu_check_passes_for_a_model_without_spot_checks(package: Path) -> None:
    """The model is a recurrent hybrid that needs a flag, and with which the CPU's offloading cannot start."""
    model = save_checkpoint(package.parent / "model", mamba_hybrid())
    flags = ["--model", model, "--block-size=128", "--max-model-len=1024", "--dtype=float32"]
    flags += ["--max-num-batched-tokens=128", "--max-num-seqs=4"]  # the CPU's kernel keeps no state inside a step
    report = rehearse(package, "--quick", "--only", "dma", "offloading", "kvtier", *flags)
    assert (report["failures"], report["parts"]["kvtier"]["metrics"]["kvtier_spot_checking"]) == ([], 0)
    assert report["parts"]["kvtier"]["long_load"]["loaded_tokens"] % 128 == 0
    assert [reason.partition(":")[0] for reason in report["missing_baselines"]] == ["offloading"]
    assert any("supports one KV cache group" in line for line in report["parts"]["offloading"]["log"])
    assert "log" not in report["parts"]["kvtier"]


FAULTY_LOADS = """
def faulty_load(self, blocks, ids, addresses, on_device=False, load=HostCopier.load):
    if len(ids) > 40:
        raise OSError("the long load fails")
    before = blocks.views[-1].numpy()[ids, -1]
    load(self, blocks, ids, addresses)
    if len(ids) > 8:  # the connector would notice a fault in the few blocks that it copies at startup
        blocks.views[-1].numpy()[ids, -1] = before

HostCopier.load = faulty_load
"""


@pytest.mark.rehearsal
def test_gpu_check_finds_a_stale_layer_and_a_failed_long_load(package: Path) -> None:
    with (package / "python/kvtier/_integration/blocks.py").open("a") as blocks:
        blocks.write(FAULTY_LOADS)
    transfer = json.dumps(transfer_config("/nonexistent.sock"))  # which turns spot checks off
    report = rehearse(package, "--quick", "--kv-transfer-config", transfer)
    assert report["failures"][0].startswith("kvtier: answers are wrong")
    assert {"kvtier: long load: loaded", "kvtier: long load: loaded_while_decoding"} <= set(report["failures"])
    assert any("the long load fails" in line for line in report["parts"]["kvtier"]["log"])


def test_gpu_check_rehearsal(package: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs every part, on a CPU and a stub driver that refuses read-only memory."""
    report = rehearse(package, CUDA_STUB_READONLY="0")
    assert (report["verdict"], report["attention_verdict"]) == ("full rehearsal without a GPU passed", "passed")
    assert report["missing_baselines"] == []
    assert report["contexts"]["kvtier"] == "cannot tell, because the engine has only one GPU"
    long_load = report["parts"]["kvtier"]["long_load"]
    assert long_load["loaded_tokens"] >= 0.98 * long_load["prompt_tokens"]
    assert report["speed"]["longest_step_during_load_ms"] == long_load["longest_step_ms"] is not None
    bandwidth = report["speed"]["load_bandwidth"]
    assert "not_measured" not in bandwidth, bandwidth
    assert bandwidth["bytes"] == long_load["prompt_tokens"] // 32 * 32 * 2048  # 4 layers, each with one 16-bit head

    monkeypatch.syspath_prepend(package)
    import run

    ours = report["parts"]["kvtier"]
    for speedup, on_a_par in ((1, True), (2, False)):
        speed = run.compare_speed({"kvtier": ours, "offloading": ours | {"load_ms": ours["load_ms"] / speedup}})
        assert speed["on_a_par"] == on_a_par
