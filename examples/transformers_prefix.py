"""Reuse a cached prefix with Hugging Face transformers. Runs on any machine.

    kvtier serve &
    python examples/transformers_prefix.py

Run it twice: the second run reuses the prefix stored by the first, even with a different --question
about the same text.
"""

from __future__ import annotations

import argparse
import time

import torch
import transformers
from model import checkpoint, parse_arguments, prompt

import kvtier
from kvtier.transformers import PrefixCache


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    args = parse_arguments(parser)
    weights = checkpoint(args.model)
    model = transformers.AutoModelForCausalLM.from_pretrained(weights, dtype=torch.float32).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(weights)
    tokens = torch.tensor([prompt(tokenizer, args)])

    with kvtier.Client(args.socket, stall_timeout=30) as client:
        prefixes = PrefixCache(client, model, block_tokens=32)
        start = time.perf_counter()
        out = prefixes.generate(tokens, max_new_tokens=24, do_sample=False)
        elapsed = time.perf_counter() - start
        print(f"{prefixes.stats.restored_tokens} of {tokens.shape[1]} prompt tokens were not computed, {elapsed:.2f} s")
        print("answer:", tokenizer.decode(out[0, tokens.shape[1] :], skip_special_tokens=True))
        if prefixes.stats.last_error:
            print("cache error:", prefixes.stats.last_error)


if __name__ == "__main__":
    main()
