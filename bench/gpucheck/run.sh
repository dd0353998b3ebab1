#!/bin/sh
# Checks kvtier on this machine's GPUs. Run it where python3 has vLLM; --help lists the options.
set -eu
dir=$(cd "$(dirname "$0")" && pwd)
export CUDA_CACHE_PATH="${TMPDIR:-/tmp}/kvtier-gpu-check-cache"
export PYTHONPATH="$dir/python:$dir${PYTHONPATH:+:$PYTHONPATH}"
# vLLM would fork its engine after the check has started OpenMP's threads, and the child would hang.
export VLLM_WORKER_MULTIPROC_METHOD=spawn
exec python3 "$dir/run.py" "$@"
