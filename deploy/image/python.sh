#!/bin/bash
# Usage: python.sh PACKAGE DIR [PYTHON_VERSION...]
#
# Assembles in DIR what the init container gives to an engine on this machine's architecture: the package with its
# entry point, and its dependencies for each Python version. kvtier/_bundle.py uses those that the engine lacks.
set -euo pipefail
package=$(realpath "$1") dir=$2
shift 2
[ $# -gt 0 ] || set -- 3.10 3.11 3.12 3.13 3.14
python=${PYTHON:-python3}
install=("$python" -m pip install --quiet --disable-pip-version-check --no-compile --no-warn-conflicts)

"${install[@]}" --no-deps --target "$dir" "$package"

# Every engine has numpy, which is larger than all the rest.
requirements=$(sed -n 's/^Requires-Dist: //p' "$dir"/kvtier-*.dist-info/METADATA | grep -Ev '^numpy|extra ==')

# The wheels must not need a newer C library than PyTorch's do.
platforms=(--platform "manylinux_2_28_$(uname -m)" --platform "manylinux2014_$(uname -m)")
for version; do
	"${install[@]}" --only-binary :all: --python-version "$version" "${platforms[@]}" \
		--constraint "$package/requirements-image.txt" \
		--target "$dir/kvtier-dependencies/$version" --requirement /dev/stdin packaging <<<"$requirements"
done
chmod -R a+rX "$dir"
