#!/bin/sh
# Tests and benchmarks one GPU. It needs only the NVIDIA driver and this folder. It prints a JSON
# report and exits with 1 on failure. Use -device N to select a GPU.
#
# If python3 has vLLM, it then tests the connector on the first visible GPU and reports on stderr.
set -u
cd "$(dirname "$0")" || exit 1
export CUDA_CACHE_PATH="${TMPDIR:-/tmp}/kvtier-gpu-check-cache"
timeout 300 ./check "$@" || exit 1

exec >&2
export PYTHONPATH="$PWD/python${PYTHONPATH:+:$PYTHONPATH}"
if ! python3 -c 'import vllm, kvtier'; then
	echo "skipped the vLLM connector: it needs vLLM and the dependencies of the kvtier package"
	exit 0
fi

dir=$(mktemp -d) || exit 1
export KVTIER_SOCKET="$dir/kvtier.sock"
gzip -dc kvtier.gz >"$dir/kvtier" && chmod +x "$dir/kvtier" || exit 1
"$dir/kvtier" serve --dir "$dir/data" --http-listen off --ram 1GiB --nvme 0 --hbm 256MiB --device cuda:0 &
node=$!
trap 'kill $node; wait $node; rm -rf "$dir"' EXIT
for mode in copy in_place; do
	timeout 600 python3 vllm_check.py $mode || exit 1
done
