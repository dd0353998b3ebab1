"""Checks what the reference says of vLLM's Rust frontend, on a real server with a simulated worker."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import transformers as hf
from checked_engines import inconclusive, running
from conftest import eventually
from engine_vllm_child import ENVIRONMENT, transfer_config
from launcher import Nodes
from servers import BLOCK_TOKENS, CACHED_TOKENS, TOKENS, HTTPServer
from tokenizers import Tokenizer, decoders, models, pre_tokenizers


def save_model(directory: Path) -> None:
    """Save a configuration without weights, and a tokenizer, without which the frontend does not start."""
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    words = letters + ["x" + letter for letter in letters]
    tokenizer = Tokenizer(models.BPE({word: i for i, word in enumerate(words)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    hf.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(directory)

    shape = {"vocab_size": len(words), "num_hidden_layers": 3, "hidden_size": 128, "num_attention_heads": 2}
    hf.LlamaConfig(architectures=["LlamaForCausalLM"], **shape).save_pretrained(directory)


def test_rust_frontend_hits_but_cannot_be_checked(nodes: Nodes, tmp_path: Path) -> None:
    save_model(tmp_path / "model")
    command = [str(Path(sys.executable).with_name("vllm")), "serve", str(tmp_path / "model"), "--served-model-name=m"]
    command += ["--dtype=float32", "--enforce-eager", "--max-model-len=600", "--num-gpu-blocks-override=100"]
    command += [f"--block-size={BLOCK_TOKENS}", "--enable-prompt-tokens-details", "--no-enable-prefix-caching"]
    command += ["--distributed-executor-backend=engine_vllm_sim.ServerExecutor"]
    command += ["--kv-transfer-config", json.dumps(transfer_config(nodes().socket, load_mode="copy"))]
    env = os.environ | ENVIRONMENT | {"VLLM_USE_RUST_FRONTEND": "1", "VLLM_ENABLE_V1_MULTIPROCESSING": "1"}

    with running(HTTPServer(command, env, tmp_path / "log")) as server:

        def hits() -> bool:
            reply = server.request("/v1/completions", {"model": "m", "prompt": list(range(TOKENS)), "max_tokens": 1})
            details = reply["usage"].get("prompt_tokens_details") or {}
            return details.get("cached_tokens") == CACHED_TOKENS

        eventually("a hit", hits, 120)
        with server.open("/metrics") as response:
            assert b"vllm:kvtier_" not in response.read()
        assert "Rust frontend" in inconclusive(server)
