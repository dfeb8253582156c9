#!/bin/sh
# Builds a stock Debian 12 guest with cloud-init in the new directory OUTPUT. See README.md.
#   debian.sh OUTPUT
set -eu
umask 022
out=$1

packages=systemd-sysv,udev,dbus,cloud-init,cloud-guest-utils,netplan.io,systemd-resolved,openssh-server
packages=$packages,qemu-guest-agent,linux-image-cloud-amd64,e2fsprogs,fdisk,iproute2,sudo,curl,zstd
packages=$packages,qemu-system-x86,qemu-utils,nftables,procps,kmod,ceph-common,qemu-block-extra # to act as a VM host
# shellcheck disable=SC2016 # apt expands the field.
mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)}

work=$(mktemp -d "$out.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root image=$work/image
mkdir "$image"
mmdebstrap --quiet --variant=minbase --dpkgopt=force-unsafe-io --include="$packages" bookworm "$root" "deb $mirror bookworm main"

: >"$root/etc/machine-id"
rm -f "$root"/etc/ssh/ssh_host_* "$root/etc/hostname"
echo 'LABEL=root / ext4 defaults 0 1' >"$root/etc/fstab"
chroot "$root" systemctl --quiet enable systemd-networkd
# Generating RSA keys and locales takes minutes under emulation.
printf 'ssh_genkeytypes: [ed25519]\nlocale: false\n' >"$root/etc/cloud/cloud.cfg.d/90_emulation.cfg"

cp "$root"/boot/vmlinuz-* "$image/vmlinuz"
cp "$root"/boot/initrd.img-* "$image/initrd"
mkfs.ext4 -q -L root -d "$root" "$work/rootfs.raw" 1536M
qemu-img convert -f raw -O qcow2 "$work/rootfs.raw" "$image/rootfs.qcow2"
(cd "$image" && sha256sum initrd rootfs.qcow2 vmlinuz >SHA256SUMS && chmod 644 ./*)
mv -T "$image" "$out"
