#!/bin/sh
# Tests and benchmarks one GPU. It needs only the NVIDIA driver and this folder. It prints a JSON
# report and exits with 1 on failure. Use -device N to select a GPU.
set -u
cd "$(dirname "$0")" || exit 1
export CUDA_CACHE_PATH="${TMPDIR:-/tmp}/kvtier-gpu-check-cache"
timeout 300 ./check "$@"
