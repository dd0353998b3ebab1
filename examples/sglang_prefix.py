"""Reuse a cached prefix with SGLang's offline engine. Requires a GPU.

    kvtier serve &
    python examples/sglang_prefix.py MODEL

The prompt runs twice, with SGLang's own cache flushed in between, so the second request's hits
come from kvtier. On a second run, both requests hit.
"""

from __future__ import annotations

import argparse
import sys
import time
from typing import Any

import kvtier


def settings(model: str, socket: str) -> dict[str, Any]:
    """Return the engine arguments, which mirror the flags of SGLang's server."""
    linker = {
        "linker": "KvtierLinker",
        "linker_module_path": "kvtier.sglang",
        "linker_extra_config": {"endpoint": f"unix://{socket}"},
    }
    return {
        "model_path": model,
        "skip_tokenizer_init": True,
        "page_size": 64,
        "enable_unified_cache_external_linker": True,
        "unified_cache_external_linker_backend": "dynamic",
        "unified_cache_external_linker_config": linker,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--socket", default=kvtier.default_socket())
    parser.add_argument("--tokens", type=int, default=1000, help="prompt length in tokens")
    args = parser.parse_args()
    import torch

    if not torch.cuda.is_available():
        sys.exit("SGLang's engine needs a GPU; without one see examples/transformers_prefix.py and vllm_prefix.py")
    import sglang

    engine = sglang.Engine(**settings(args.model, args.socket))
    prompt = [1 + i * 7 % 400 for i in range(args.tokens)]
    for turn in ("first", "second"):
        start = time.perf_counter()
        out = engine.generate(input_ids=prompt, sampling_params={"temperature": 0, "max_new_tokens": 8})
        elapsed = time.perf_counter() - start
        print(f"{turn}: {out['meta_info']['cached_tokens']} of {args.tokens} tokens not computed, {elapsed:.2f} s")
        time.sleep(2)  # SGLang saves pages in the background
        engine.flush_cache()
    engine.shutdown()


if __name__ == "__main__":
    main()
