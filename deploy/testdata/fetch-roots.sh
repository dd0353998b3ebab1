#!/bin/bash
# Usage: fetch-roots.sh DIR PYTHON_PACKAGE
# Downloads what the Kubernetes tests run, and installs nothing outside DIR:
#
#   DIR/server  the root file system of a Kubernetes node
#   DIR/engine  that of an image with Python and pip, which stands in for vLLM's
#   DIR/wheels  what pip needs to install PYTHON_PACKAGE in that image without a network
set -euo pipefail
dir=$(realpath -m "$1") package=$(realpath "$2")
rm -rf "$dir"
mkdir -p "$dir"

# mmdebstrap mounts file systems in the new root, so it gets its own mount namespace.
bootstrap() {
	unshare --mount mmdebstrap --quiet --mode=root --variant=essential --include="$2" \
		--dpkgopt='path-exclude=/usr/share/'{doc,locale,man}'/*' \
		bookworm "$dir/$1" "deb ${DEBIAN_MIRROR:-http://deb.debian.org/debian} bookworm main"
}
bootstrap server busybox-static,containerd,containernetworking-plugins,iproute2,iptables,mount,runc
bootstrap engine curl,libstdc++6,python3-pip

# Unlike Debian, the engines' images let pip install packages for the whole system.
rm "$dir"/engine/usr/lib/python3.11/EXTERNALLY-MANAGED

pip() { "${PYTHON:-python3}" -m pip --quiet --disable-pip-version-check "$@"; }
pip wheel --no-deps --wheel-dir "$dir/wheels" "$package"
pip download --python-version 3.11 --only-binary :all: --constraint "$package/requirements-image.txt" \
	--dest "$dir/wheels" "$dir"/wheels/kvtier-*.whl hatchling
rm "$dir"/wheels/kvtier-*.whl
