#!/bin/sh
# Usage: rootfs.sh BINARY NOTICES DIR
#
# Assembles the container image's root file system from BINARY and this machine's libraries. In the
# image, root owns the files in DIR/system, and the node's user owns those in DIR/writable. NOTICES is
# the output of deploy/packaging/notices.sh.
set -eu
binary=$1
notices=$2
system=$3/system
writable=$3/writable

install -D "$binary" "$system/usr/bin/kvtier"

# The binary loads the CUDA driver at run time. The binary and the driver need only glibc.
libraries=$(ldd "$binary" | grep -o '/[^ ]*')
libdir=$(dirname "$(echo "$libraries" | grep '/libc\.so')")
for file in $libraries "$libdir/libm.so.6" "$libdir/librt.so.1"; do
	install -D "$file" "$system$file"
done

# For RDMA it loads libibverbs, which loads the providers that /etc/libibverbs.d names. This machine
# needs the packages libibverbs1 and ibverbs-providers.
providers=$(ls "/usr${libdir#/usr}"/libibverbs/*.so)
for file in $providers $(ldd $providers | grep -o '=> /[^ ]*' | cut -c4- | sort -u) /etc/libibverbs.d/*; do
	install -D "$file" "$system$file"
done

install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$system/etc/ssl/certs/ca-certificates.crt"

# Add the licence of each Debian package that a file came from, and its record, which scanners read.
names=$(find "$system" -name '*.so*' -printf "*/${libdir##*/}/*%f\n")
packages=$(echo "$names" | xargs dpkg-query --search | cut -d: -f1 | sort -u)
mkdir -p "$system/var/lib/dpkg/status.d"
for package in $packages ca-certificates; do
	install -D -m 644 "/usr/share/doc/$package/copyright" "$system/usr/share/doc/$package/copyright"
	dpkg-query --status "$package" >"$system/var/lib/dpkg/status.d/$package"
done
cp -r /usr/share/common-licenses "$system/usr/share/"
install -m 644 /etc/os-release "$system/etc/"

repository=$(dirname "$(realpath "$0")")/../..
install -D -m 644 "$repository/LICENSE" "$system/usr/share/doc/kvtier/copyright"
install -m 644 "$notices" "$system/usr/share/doc/kvtier/THIRD_PARTY_NOTICES"

printf 'root:x:0:0::/:\nkvtier:x:65532:65532::/:\n' >"$system/etc/passwd"
printf 'root:x:0:\nkvtier:x:65532:\n' >"$system/etc/group"
install -d "$system/run" "$system/var/lib"
install -d -m 750 "$writable/run/kvtier" "$writable/var/lib/kvtier"
