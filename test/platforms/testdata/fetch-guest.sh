#!/bin/bash
# Usage: fetch-guest.sh DIR SUITE ARCH KERNEL_PACKAGE
# Downloads a Debian kernel to DIR/vmlinuz, and the files of its initramfs to DIR/root. It uses
# private package lists and installs nothing.
set -euo pipefail
dir=$(realpath -m "$1") suite=$2 arch=$3 kernel=$4
PATH=$PATH:/usr/sbin

# Dependencies are resolved for modules, but not for packages. The file systems need crc32c, and
# Soft-RoCE needs crc32. Of iproute2, the guests use only rdma.
packages="busybox-static libc6 libibverbs1 ibverbs-providers libnl-3-200 libnl-route-3-200 libgcc-s1"
packages+=" iproute2 libmnl0 libcap2 libbsd0 libmd0"
modules="virtio_pci virtio_blk virtio_rng crc32c_generic ext4 xfs crc32_generic dummy rdma_rxe"

rm -rf "$dir"
mkdir -p "$dir"/apt/lists/partial "$dir"/root/{modules,usr/{bin,sbin,lib,lib64}}
cd "$dir/apt"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]" \
	"${DEBIAN_MIRROR:-http://deb.debian.org/debian} $suite main" >sources.list
apt=(-o Dir::Etc::SourceList="$PWD/sources.list" -o Dir::Etc::SourceParts=- -o Dir::Cache="$PWD"
	-o Dir::State::Lists="$PWD/lists" -o Dir::State::Status=/dev/null -o APT::Sandbox::User="$(id -un)"
	-o APT::Architecture="$arch" -o APT::Architectures="$arch")
apt-get -qq "${apt[@]}" update
image=$(apt-cache "${apt[@]}" depends "$kernel" | awk '/Depends: linux-image/ {print $2}')
apt-get -qq "${apt[@]}" download "$image" $packages

# Older releases install in /bin and /lib, and newer ones under /usr.
mkdir -p kernel/usr/lib
ln -s usr/lib kernel/lib
ln -s usr/{bin,sbin,lib,lib64} ../root/
unpack() { dpkg-deb --fsys-tarfile "$1" | tar -x --keep-directory-symlink -C "$2" "${@:3}"; }
for package in $packages; do
	unpack "$package"_*.deb ../root --exclude=./usr/share --exclude=gconv
done
(cd ../root/usr/bin && rm -f ip ../sbin/ip) # busybox has one that needs no libraries
unpack "$image"_*.deb kernel
cp kernel/boot/vmlinuz-* ../vmlinuz

# Number the modules in the order in which init must load them.
release=$(ls kernel/lib/modules)
depmod -b kernel "$release"
number=100
modprobe -d kernel -S "$release" --show-depends -a $modules | awk '$1 == "insmod" && !seen[$2]++ {print $2}' |
	while read -r file; do
		number=$((number + 1))
		xz -dcf "$file" >"../root/modules/$number.ko"
	done

cd ..
rm -rf apt
