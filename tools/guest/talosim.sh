#!/bin/sh
# Adds ./talosim to a copy of the test guest. Run it from the root of the repository.
#   tools/guest/talosim.sh GUEST OUT
set -eu
guest=$1 out=$2
work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT

CGO_ENABLED=0 go build -ldflags '-s -w' -o "$work/service" ./tools/guest/talosim
mkdir "$work/out"
cp "$guest/vmlinuz" "$guest/initrd" "$work/out"
qemu-img convert -O raw "$guest/rootfs.qcow2" "$work/rootfs"
cd "$work"
truncate -s 192M rootfs
resize2fs -f rootfs >/dev/null
debugfs -w -R 'write service /sbin/service' rootfs >/dev/null
debugfs -R 'cat /sbin/service' rootfs | cmp - service # debugfs exits with 0 after an error
qemu-img convert -O qcow2 rootfs out/rootfs.qcow2
(cd out && sha256sum vmlinuz initrd rootfs.qcow2 >SHA256SUMS)
# A concurrent build may have finished first.
mv -T out "$out" 2>/dev/null || [ -e "$out/SHA256SUMS" ]
