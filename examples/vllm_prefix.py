"""Reuse a cached prefix with vLLM's offline engine.

Tested on CPU only; see docs/guides/vllm.md for GPUs.

    kvtier serve &
    python examples/vllm_prefix.py

The prompt runs twice, with vLLM's own prefix cache cleared in between, so the second request's hits
come from kvtier. On a second run both requests hit, even with a different --question. An engine spot-checks
its first hits, so it computes their last block.

--session adds the blocks to a session, which `kvtier sessions` lists. It requires a cluster (kvtier
serve --bootstrap).
"""

from __future__ import annotations

import argparse
import time

from model import checkpoint, parse_arguments, prompt


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--session", default="", help="name of the session to which the requests belong")
    args = parse_arguments(parser)
    from vllm import LLM, SamplingParams

    llm = LLM(
        model=checkpoint(args.model),
        dtype="auto" if args.model else "float32",  # float32 makes both outputs identical
        enforce_eager=True,
        max_model_len=-1,  # the longest that the model and memory allow
        kv_transfer_config={
            "kv_connector": "KvtierConnector",
            "kv_connector_module_path": "kvtier.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {
                "kvtier.endpoint": f"unix://{args.socket}",
                "kvtier.stall_timeout": 30,  # on a CPU, the model competes with the node
            },
        },
    )
    extra_args = {"kv_transfer_params": {"kvtier": {"session": args.session, "ttl": 3600}}} if args.session else None
    sampling = SamplingParams(temperature=0, max_tokens=24, extra_args=extra_args)
    tokens = prompt(llm.get_tokenizer(), args)

    for turn in ("first", "second"):
        start = time.perf_counter()
        (out,) = llm.generate([{"prompt_token_ids": tokens}], sampling, use_tqdm=False)
        elapsed = time.perf_counter() - start
        print(f"{turn}: {out.num_cached_tokens} of {len(tokens)} prompt tokens were not computed, {elapsed:.2f} s")
        print("answer:", out.outputs[0].text)
        llm.reset_prefix_cache()


if __name__ == "__main__":
    main()
