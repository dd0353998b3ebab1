#!/bin/sh
# Tests and benchmarks one GPU. It needs only the NVIDIA driver and this folder. Use -device N to
# select a GPU. If python3 has vLLM, it then compares the connector with vLLM's own offloading on the
# first visible GPU. It prints one JSON report, keeps it as report.json, and exits with 1 on failure.
set -u
cd "$(dirname "$0")" || exit 1
export CUDA_CACHE_PATH="${TMPDIR:-/tmp}/kvtier-gpu-check-cache"
export PYTHONPATH="$PWD/python${PYTHONPATH:+:$PYTHONPATH}"
dir=$(mktemp -d) || exit 1
trap 'rm -rf "$dir"' EXIT
status=0

timeout 300 ./check "$@" >"$dir/device" || status=1
if python3 -c 'import vllm, kvtier' >&2; then
	gzip -dc kvtier.gz >"$dir/kvtier" && chmod +x "$dir/kvtier" &&
		python3 compare.py --kvtier "$dir/kvtier" >"$dir/vllm" || status=1
else
	echo '"skipped: needs vLLM and the dependencies of the kvtier package"' >"$dir/vllm"
fi

part() { if [ -s "$dir/$1" ]; then cat "$dir/$1"; else echo '"failed without a result"'; fi; }
printf '{"device": %s,\n"vllm": %s}\n' "$(part device)" "$(part vllm)" | tee report.json
exit $status
