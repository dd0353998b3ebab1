#!/bin/bash
# Usage: REGISTRY=HOST/OWNER push.sh images|release
#
# Publishes the images and the chart for the files in dist/. Log in with buildah and helm first.
#
#   images   builds the images for this machine's architecture, and pushes them as VERSION-ARCH
#   release  joins those of both architectures as VERSION, and then pushes the chart
set -euo pipefail
registry=${REGISTRY:?set it to HOST/OWNER}
registry=${registry,,} # unlike an image's name, an owner's may have capitals
version=$(sed -n 's/^version = "\(.*\)"/\1/p' client/python/pyproject.toml)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export BUILDAH_ISOLATION=chroot

push_images() {
	local arch container name
	arch=$(dpkg --print-architecture)
	local build=(buildah build --label "org.opencontainers.image.version=$version")

	# The node's image has the released binary and this machine's libraries, in place of the Dockerfile's build stage.
	tar -xf "dist/kvtier_${version}_linux_$arch.tar.gz" -C "$work"
	deploy/image/rootfs.sh "$work/kvtier" "$work/THIRD_PARTY_NOTICES" "$work/rootfs"
	"${build[@]}" --build-context "build=$work" -f deploy/Dockerfile --tag "$registry/kvtier:$version-$arch" "$work"
	container=$(buildah from --pull-never "$registry/kvtier:$version-$arch")
	buildah run "$container" /usr/bin/kvtier version
	buildah rm "$container"

	"${build[@]}" -f deploy/python.Dockerfile --tag "$registry/kvtier-python:$version-$arch" .
	for name in kvtier kvtier-python; do
		buildah push "$registry/$name:$version-$arch"
	done
}

push_release() {
	local name image chart=dist/kvtier-$version.tgz
	helm template "$chart" >"$work/objects"
	if ! grep -qF "$registry/kvtier:$version" "$work/objects"; then
		echo "$chart does not name $registry/kvtier:$version; run make dist with the same REGISTRY" >&2
		exit 1
	fi

	for name in kvtier kvtier-python; do
		image=$registry/$name:$version
		buildah manifest create "$image" "docker://$image-amd64" "docker://$image-arm64"
		buildah manifest push --format oci --all --rm "$image" "docker://$image"
	done
	helm push "$chart" "oci://$registry/charts"
}

case ${1-} in
images) push_images ;;
release) push_release ;;
*)
	echo "usage: REGISTRY=HOST/OWNER $0 images|release" >&2
	exit 2
	;;
esac
