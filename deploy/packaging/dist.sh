#!/bin/bash
# Builds every file of a release into dist/, and publishes nothing. "make dist" runs it with its tools on the PATH.
# If REGISTRY is set, the chart names the image that push.sh puts there.
set -euo pipefail
RELEASE=$(sed -n 's/^version = "\(.*\)"/\1/p' client/python/pyproject.toml)
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export RELEASE SOURCE_DATE_EPOCH SYFT_CHECK_FOR_APP_UPDATE=false
work=$PWD/bin/release
arch=$(go env GOHOSTARCH)

rm -rf dist "$work"
mkdir -p dist "$work"
deploy/packaging/notices.sh >"$work/THIRD_PARTY_NOTICES"
goreleaser release --snapshot --parallelism 1 --timeout 2h
cp "$work"/THIRD_PARTY_NOTICES "$work"/goreleaser/*.{tar.gz,deb,rpm} dist/

"${PYTHON:-python3}" -m pip wheel -q --disable-pip-version-check --no-deps -w dist ./client/python
for target in amd64 arm64; do
	"${PYTHON:-python3}" deploy/packaging/add_command.py "dist/kvtier-$RELEASE-py3-none-any.whl" "$target" \
		"$work"/goreleaser/kvtier_linux_"$target"*/kvtier dist/THIRD_PARTY_NOTICES dist
done
cp -r deploy/helm/kvtier "$work/chart"
cp LICENSE "$work/chart"
if [ -n "${REGISTRY-}" ]; then
	sed -i "s|^  repository: kvtier$|  repository: ${REGISTRY,,}/kvtier|" "$work/chart/values.yaml"
fi
helm package "$work/chart" --version "$RELEASE" --app-version "$RELEASE" --destination dist

# The image has the archive's binary and this machine's libraries, in place of the Dockerfile's build stage.
image=dist/kvtier_${RELEASE}_image_$arch.tar
buildah=(buildah --storage-driver vfs --root "$work/images" --runroot "$work/images/run")
deploy/image/rootfs.sh "$work"/goreleaser/kvtier_linux_"$arch"*/kvtier dist/THIRD_PARTY_NOTICES "$work/image/rootfs"
"${buildah[@]}" build --quiet --isolation chroot --pull-never --timestamp "$SOURCE_DATE_EPOCH" \
	--label "org.opencontainers.image.version=$RELEASE" --tag "kvtier:$RELEASE" \
	--build-context "build=$work/image" -f deploy/Dockerfile "$work/image"
"${buildah[@]}" push --quiet "kvtier:$RELEASE" "docker-archive:$image:kvtier:$RELEASE"
"${buildah[@]}" rmi --all >/dev/null

for target in amd64 arm64; do
	GOARCH=$target make gpu-check GPU_CHECK="$work/gpu-check" VERSION="$RELEASE"
	cp LICENSE dist/THIRD_PARTY_NOTICES "$work/gpu-check"
	tar --owner 0 --group 0 -czf "dist/kvtier_${RELEASE}_gpu-check_$target.tar.gz" -C "$work" gpu-check
done

# The init image has the same pinned packages for every Python version and architecture.
deploy/image/python.sh client/python "$work/python-image" 3.12
syft scan --quiet "dir:$work/python-image" --source-name kvtier-python --source-version "$RELEASE" \
	-o "spdx-json=dist/kvtier_${RELEASE}_python-image.spdx.json"

# The packages have the same binaries as the archives.
cd dist
for file in *.tar.gz *.tar; do
	syft scan --quiet "$file" --source-name kvtier --source-version "$RELEASE" -o "spdx-json=$file.spdx.json"
done
sha256sum -- * >"$work/SHA256SUMS"
mv "$work/SHA256SUMS" .
