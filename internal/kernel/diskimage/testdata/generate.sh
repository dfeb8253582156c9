#!/bin/bash
# Makes the compressed files in this directory with qemu-img, xorriso and genisoimage.
set -euo pipefail
out=$(realpath "$(dirname "$0")")
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

# put FILE OFFSET BYTES
put() { printf '%b' "$3" | dd of="$1" bs=1 seek="$2" conv=notrunc status=none; }

truncate -s 2M disk.raw
sfdisk --quiet --label gpt disk.raw <<<"start=1MiB"
qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw data.vmdk
qemu-img convert -O qcow2 -c disk.raw data-zlib.qcow2
qemu-img convert -O qcow2 -c -o compression_type=zstd disk.raw data-zstd.qcow2
put disk.raw 0 'boot code'
qemu-img convert -O qcow2 -c disk.raw zlib.qcow2
qemu-img convert -O qcow2 -o cluster_size=4k disk.raw disk.qcow2
qemu-img convert -O vmdk disk.raw sparse.vmdk
qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw stream.vmdk
qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse disk.raw split.vmdk
qemu-img convert -O vhdx -o block_size=1M disk.raw dynamic.vhdx
qemu-img create -q -f vmdk -b sparse.vmdk -F vmdk child.vmdk
qemu-img create -q -f qcow2 -b disk.raw -F raw child.qcow2
qemu-img create -q -f vdi disk.vdi 2M
qemu-img create -q -f vpc disk.vhd 2M

# VMware and VirtualBox locate the grain directory in a footer.
truncate -s 512 marker end
put marker 0 '\x01'
put marker 12 '\x03'
cat stream.vmdk marker <(head -c 512 stream.vmdk) end >footer.vmdk
put footer.vmdk 56 '\xff\xff\xff\xff\xff\xff\xff\xff'

mkdir cd
truncate -s 2k cd/bios cd/efi
iso() { xorriso -as mkisofs -quiet -no-pad -o "$@" cd; }
iso data.iso
iso uefi.iso -e efi -no-emul-boot
iso hybrid.iso -e efi -no-emul-boot -eltorito-alt-boot -eltorito-platform 0 -b bios -no-emul-boot --protective-msdos-label
genisoimage -quiet -udf -no-pad -o udf.iso -b bios -no-emul-boot cd

gzip -9n ./*.*
mv ./*.gz "$out"
