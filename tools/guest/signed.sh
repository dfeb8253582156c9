#!/bin/sh
# Puts Debian's signed shim and GRUB on a copy of the test guest's disk. Its kernel is signed already.
#   tools/guest/signed.sh GUEST OUT
set -eu
guest=$1 out=$2
work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"

apt-get -q download shim-signed grub-efi-amd64-signed
for package in ./*.deb; do dpkg-deb -x "$package" .; done
qemu-img convert -O raw "$guest/disk.qcow2" disk
boot=disk@@1M
export MTOOLS_SKIP_CHECK=1
mcopy -o -i $boot usr/lib/shim/shimx64.efi.signed ::/EFI/BOOT/BOOTX64.EFI
mcopy -i $boot usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed ::/EFI/BOOT/grubx64.efi
mmd -i $boot ::/EFI/debian
mcopy -i $boot ::/grub/grub.cfg ::/EFI/debian/grub.cfg
mkdir out
qemu-img convert -O qcow2 disk out/disk.qcow2
(cd out && sha256sum disk.qcow2 >SHA256SUMS)
mv -T out "$out"
