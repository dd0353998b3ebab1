"""The model and prompts used by the examples.

The default is a small chat model from the Hugging Face hub. Without hub access, a model with random
weights is used; its output is meaningless but deterministic.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Any

import huggingface_hub
import torch
import transformers
from huggingface_hub.errors import LocalEntryNotFoundError
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

import kvtier

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"  # 270 MB
_FILES = ("config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors")
_WAIT_SECONDS = 20.0  # for the hub's first response
_DEFAULT_TEXT = Path(__file__).parents[1] / "LICENSE"
_DOCS = Path(__file__).parents[1] / "docs"


def parse_arguments(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Add the arguments common to the prefix examples, and parse the command line."""
    parser.add_argument("model", nargs="?", default="", help=f"model name or directory (default: {NAME})")
    parser.add_argument("--socket", default=kvtier.default_socket(), help="path of the node's socket")
    parser.add_argument(
        "--text", type=Path, default=_DEFAULT_TEXT, help="text file whose first 4000 characters form the prompt"
    )
    parser.add_argument("--question", default="What is this document?")
    return parser.parse_args()


def prompt(tokenizer: Any, args: argparse.Namespace) -> list[int]:
    """Tokenize the text followed by the question."""
    text = f"{args.text.read_text()[:4000]}\n\n{args.question}"
    if tokenizer.chat_template is None:
        return list(tokenizer.encode(text))
    messages = [{"role": "user", "content": text}]
    return list(tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False))


def long_prompt(directory: str, tokens: int) -> list[int]:
    """Build a prompt of the given length from kvtier's documentation."""
    text = "\n\n".join(path.read_text() for path in sorted(_DOCS.rglob("*.md")))
    encoded = list(
        transformers.AutoTokenizer.from_pretrained(directory).encode(text, truncation=True, max_length=tokens)
    )
    if len(encoded) < tokens:
        raise ValueError(f"the documentation has {len(encoded)} tokens, not {tokens}")
    return encoded


def checkpoint(name: str = "") -> str:
    """Return the given model, or else the default model, or else one with random weights."""
    try:
        return name or pretrained()
    except ConnectionError as e:
        directory = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvtier-example-model"
        print(f"{e}\nRandom weights are used instead, so the output is meaningless: {directory}")
        save_random_model(directory)
        return str(directory)


def pretrained() -> str:
    """Download the default model once and return its directory. Raises ConnectionError on failure."""
    try:
        return _download(local_files_only=True)
    except LocalEntryNotFoundError:
        pass
    try:
        huggingface_hub.model_info(NAME, timeout=_WAIT_SECONDS)
        return _download(local_files_only=False)
    except Exception as e:  # the hub client leaks errors from its HTTP library
        raise ConnectionError(f"cannot download {NAME}: {e or type(e).__name__}") from e


def _download(local_files_only: bool) -> str:
    """Fetch the default model's files into the hub cache and return their directory."""
    files = [huggingface_hub.hf_hub_download(NAME, name, local_files_only=local_files_only) for name in _FILES]
    return str(Path(files[0]).parent)


def save_random_model(directory: Path) -> None:
    """Write a checkpoint with deterministic random weights and a byte-level tokenizer."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: i for i, letter in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    template = "{% for message in messages %}{{ message.content }}{% endfor %}"
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, chat_template=template).save_pretrained(directory)

    config = transformers.LlamaConfig(
        vocab_size=256,
        hidden_size=512,
        intermediate_size=1408,
        num_hidden_layers=4,
        num_attention_heads=8,
        num_key_value_heads=2,
        head_dim=64,
        max_position_embeddings=16384,
        initializer_range=0.2,
        bos_token_id=None,
        eos_token_id=None,
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(directory)
