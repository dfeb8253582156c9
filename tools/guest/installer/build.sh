#!/bin/sh
# Builds the installer ISO as the file OUTPUT. See ../README.md.
#   build.sh OUTPUT
set -eu
umask 022
out=$(realpath "$1")
source=$(cd "$(dirname "$0")" && pwd)

work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p debian initrd/bin initrd/dev initrd/modules initrd/proc initrd/sys disc/boot/grub

# The cloud kernel of the other guests has no drivers for SATA and USB.
download() {
	kernel=$(apt-cache depends linux-image-amd64 | sed -n 's/^ *Depends: \(linux-image-\)/\1/p')
	apt-get -qq -o APT::Sandbox::User=root -o Acquire::Retries=3 download "$kernel" busybox-static
}
if ! download; then
	apt-get -qq update
	download
fi
for package in ./*.deb; do dpkg-deb -x "$package" debian; done
version=$(ls debian/lib/modules)
depmod -b debian "$version"

# list_modules NAME MODULE... adds modules and their dependencies, and lists them in load order.
list_modules() {
	list=initrd/modules/$1
	shift
	modprobe -d "$work/debian" -S "$version" -C /dev/null --show-depends -a "$@" >dependencies
	awk '$1 == "insmod" && !seen[$2]++ { print $2 }' dependencies | while read -r module; do
		cp "$module" initrd/modules
		basename "$module"
	done >"$list"
}
list_modules boot ahci sd_mod sr_mod virtio_pci virtio_blk button evdev
list_modules tablet xhci-pci uhci-hcd ehci-pci usbhid hid-generic

cp debian/bin/busybox initrd/bin
cp "$source/init" "$source/commands.sh" initrd
(cd initrd && find . | bin/busybox cpio -o -H newc) >disc/initrd
cp "debian/boot/vmlinuz-$version" disc/vmlinuz
cat >disc/boot/grub/grub.cfg <<'EOF'
insmod all_video
linux /vmlinuz console=ttyS0 quiet cryptomgr.notests no_timer_check GRUB_PATH=$cmdpath
initrd /initrd
boot
EOF
grub-mkrescue --fonts= --locales= --themes= -o installer.iso disc -quiet -volid INSTALLER
mv installer.iso "$out"
