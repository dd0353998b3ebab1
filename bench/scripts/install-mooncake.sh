#!/bin/sh
# Usage: install-mooncake.sh ENVIRONMENT DIRECTORY
#
# Installs Mooncake for the engines' benchmarks. Selective leases need 0.3.14, of which only the wheel for CUDA exists.
# It links against CUDA's libraries even when it uses TCP, so it gets private ones that report no device.
set -eu

rm -rf "$2"
"$1/bin/uv" pip install -q --python "$1/bin/python" --no-deps --target "$2" mooncake-transfer-engine==0.3.14
gcc -shared -fPIC "$(dirname "$0")/mooncake_heartbeat.c" -o "$2/heartbeat.so"
cd "$2/mooncake_transfer_engine.libs"

# Prints a definition of each imported function that matches $1. 100 is the error "no device" of both libraries.
define_functions() {
	nm -D -u ../mooncake/_store*.so | awk -v pattern="$1" '$2 ~ pattern {
		sub(/@.*/, "", $2)
		if ($2 == "cudaGetErrorString") print "const char *" $2 "() { return \"no device\"; }"
		else print "int " $2 "() { return 100; }"
	}'
}

define_functions '^cu[A-Z]' | gcc -shared -fPIC -xc - -Wl,-soname,libcuda.so.1 -o libcuda.so.1
define_functions '^cuda' | gcc -shared -fPIC -xc - -Wl,-soname,libcudart.so.12,--default-symver -o libcudart.so.12
