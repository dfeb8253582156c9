#!/bin/bash
# Assembles Talos and its container images for test/talos. See README.md.
#   build.sh OUTPUT BINARIES PACKAGES
# BINARIES contains machined, installer, etcd and flanneld. PACKAGES caches the downloads.
# Never run machined or the installer on the host: they rewrite sysctls, mounts and disks.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
umask 022
here=$(cd "$(dirname "$0")" && pwd)
out=$1 binaries=$2 packages=$3

kubernetes_versions=(1.33.4 1.34.3)
debian_packages=busybox-static,containerd,containernetworking-plugins,cryptsetup-bin,dosfstools,e2fsprogs
debian_packages+=,grub-pc-bin,grub2-common,iptables,kmod,lvm2,mount,nftables,qemu-system-x86,runc,udev,xfsprogs
debian_packages+=,linux-image-cloud-amd64/trixie-backports # Talos needs Linux 6.15 or later.
# Talos's kernel has these built in.
modules=(virtio_net virtio_blk virtio_scsi sd_mod loop squashfs overlay xfs vfat isofs nls_cp437 nls_ascii
	configfs br_netfilter nf_tables dm_crypt button)
# Talos requires pti=on and slab_nomerge, and the kubelet oops=panic. The rest speeds up emulation,
# above all highres=off: it keeps each Go process from waking up every 20 microseconds.
# tsc_early_khz overstates the processor's frequency, so the guest's clock runs slow: 4 times on a
# 2.5 GHz host. Otherwise periodic work takes all of a slow host's time, every probe times out,
# and an API server exits because its post-start hooks take more than a minute.
cmdline="talos.platform=metal console=ttyS0 printk.devkmsg=on slab_nomerge pti=on nopti oops=panic
	selinux=0 apparmor=0 audit=0 talos.auditd.disabled=1 talos.dashboard.disabled=1 init_on_alloc=0
	highres=off nohz=off psi=0 preempt=none norandmaps hardened_usercopy=off randomize_kstack_offset=off lsm=yama
	mitigations=off cryptomgr.notests no_timer_check tsc=reliable tsc_early_khz=10000000 nosoftlockup
	sysctl.kernel.kexec_load_disabled=1"

debian=$packages/debian-$(sha256sum <<<"$debian_packages" | cut -c 1-8)
lib=usr/lib/x86_64-linux-gnu

download() {
	# shellcheck disable=SC2016 # apt expands the field.
	local mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)}
	if [ ! -d "$debian" ]; then
		mmdebstrap --quiet --variant=extract --include="$debian_packages" trixie "$work/debian" \
			"deb $mirror trixie main" "deb $mirror trixie-backports main"
		depmod -b "$work/debian/usr" "$(ls "$work/debian/usr/lib/modules")"
		mv "$work/debian" "$debian"
	fi
	for version in "${kubernetes_versions[@]}"; do
		[ -d "$packages/kubernetes-$version" ] && continue
		micromamba create -qy -r "$work/conda" -p "$work/$version" --override-channels -c conda-forge "kubernetes-server=$version"
		mv "$work/$version/bin" "$packages/kubernetes-$version"
	done
}

# skeleton starts a file system in the directory $1, which the following functions fill.
skeleton() {
	root=$work/$1
	rm -rf "$root"
	mkdir -p "$root"/{dev,etc,proc,run,sys,tmp,var,$lib,usr/{bin,lib64,local/bin,share}}
	ln -s usr/{bin,sbin,lib,lib64} "$root"
	ln -s bin "$root/usr/sbin"
	cp -L "$debian/$lib/ld-linux-x86-64.so.2" "$root/usr/lib64"
}

# add DIRECTORY FILE... copies executables or libraries, and the shared libraries that they need.
add() {
	local dir=$root/$1 file name
	shift
	mkdir -p "$dir"
	cp -L "$@" "$dir"
	for name in $(readelf -d "$@" 2>/dev/null | sed -n 's/.*NEEDED.*\[\(.*\)\]/\1/p' | sort -u); do
		[ -e "$root/$lib/$name" ] && continue
		file=$(find "$debian/$lib" -name "$name" -print -quit)
		add $lib "${file:?no package has $name}"
	done
}

add_iptables() {
	local name
	add usr/bin "$debian"/usr/sbin/{xtables-nft-multi,nft}
	add $lib/xtables "$debian/$lib"/xtables/*
	for name in ip{,6}tables{,-save,-restore}; do ln -s xtables-nft-multi "$root/usr/bin/$name"; done
}

add_mkfs() {
	add usr/bin "$debian"/usr/sbin/mkfs.{xfs,vfat,ext4}
	cp -r "$debian/usr/share/xfsprogs" "$root/usr/share"
}

# rootfs follows the layout that Talos's Dockerfile creates.
rootfs() {
	local talos machinery
	talos=$(go -C "$here/../talosctl" list -m -f '{{.Dir}}' github.com/siderolabs/talos)
	machinery=$(go -C "$here/../talosctl" list -m -f '{{.Dir}}' github.com/siderolabs/talos/pkg/machinery)
	skeleton rootfs
	add usr/bin "$debian"/usr/bin/{busybox,containerd,containerd-shim-runc-v2,kmod,udevadm} \
		"$debian"/usr/sbin/{e2fsck,lvm,resize2fs,runc,xfs_growfs,xfs_repair} "$here/cryptsetup"
	add usr/libexec "$debian/usr/sbin/cryptsetup"
	add $lib "$debian/$lib"/{libkmod.so.2,libgcc_s.so.1} # They are loaded with dlopen.
	add opt/cni/bin "$debian"/usr/lib/cni/{bridge,host-local,loopback}
	add_iptables
	add_mkfs
	cp -r "$debian/usr/lib/modules" "$root/usr/lib"
	cp "$binaries/machined" "$root/usr/bin/init"
	(
		cd "$root"
		ln -s udevadm usr/bin/systemd-udevd
		ln -s kmod usr/bin/modprobe
		mkdir -p boot/EFI mnt system .extra opt/containerd/{bin,lib} usr/{etc,libexec/kubernetes,share/spdx} \
			usr/lib/{firmware,udev/rules.d,systemd/network} usr/local/{etc,share,lib/kubelet/credentialproviders}
		cd etc
		mkdir -p cni/net.d containerd cri/conf.d/hosts iscsi kubernetes/manifests lvm nvme selinux/targeted/contexts/files ssl/certs
		touch extensions.yaml hosts machine-id resolv.conf cri/conf.d/{01-registries.part,20-customization.part,base-spec.json,cri.toml} \
			iscsi/initiatorname.iscsi nvme/host{id,nqn} selinux/targeted/contexts/files/file_contexts ssl/certs/ca-certificates.crt
		ln -s ssl pki
		ln -s ssl ca-certificates
		cp "$talos/hack/nfsmount.conf" "$machinery/version/os-release" .
		cp "$talos/hack/zoneinfo/Etc/UTC" localtime
		cp "$talos/hack/lvm.conf" lvm
		cp "$talos/hack/cri-plugin.part" cri/conf.d/00-base.part
		# Talos's own files are for containerd 2, and Debian has 1.7.
		cp "$here/containerd.toml" containerd/config.toml
		cp "$here/cri.toml" cri/containerd.toml
	)
	# Nothing is compressed, because decompression is slow under emulation.
	mksquashfs "$root" "$staging/rootfs.squashfs" -quiet -no-progress -all-root -noI -noD -noF -no-duplicates
}

boot_files() {
	local release dir=$work/initrd count=100 module
	release=$(ls "$debian/usr/lib/modules")
	mkdir -p "$dir"/{bin,dev,modules,sysroot}
	cp "$debian/usr/bin/busybox" "$dir/bin"
	cp "$here/init" "$dir"
	for module in $(modprobe -C /dev/null -d "$debian/usr" -S "$release" --show-depends -a "${modules[@]}" |
		awk '$1 == "insmod" && !seen[$2]++ {print $2}'); do
		count=$((count + 1)) # The names preserve the load order.
		xz -dc "$module" >"$dir/modules/$count.ko"
	done
	(cd "$dir" && find . | bin/busybox cpio -o -H newc >"$staging/initrd" 2>/dev/null)
	cp "$debian/usr/lib/modules/$release/vmlinuz" "$staging"
	# shellcheck disable=SC2086 # Word splitting joins the lines.
	echo -n $cmdline >"$staging/cmdline"
}

# nocloud adds an image for VMs, which have only one disk. As in Talos's own images, the initramfs
# contains the root file system, and the META partition marks the disk as installed.
nocloud() {
	local dir=$staging/nocloud
	mkdir "$dir"
	(cd "$staging" && cat initrd && "$debian/usr/bin/busybox" cpio -o -H newc <<<rootfs.squashfs 2>/dev/null) >"$dir/initrd"
	# shellcheck disable=SC2086 # Word splitting joins the lines.
	echo -n ${cmdline/=metal/=nocloud} >"$dir/cmdline"
	truncate -s 4M "$dir/disk.raw"
	sfdisk --quiet --label gpt "$dir/disk.raw" <<<"start=1MiB, size=1MiB, name=META"
}

# emulator adds the command "qemu". With two CPUs, guests of QEMU 7.2 (Debian 12) sometimes execute
# stale code after the kernel has patched itself, and panic.
emulator() {
	skeleton out/emulator
	add usr/bin "$debian/usr/bin/qemu-system-x86_64"
	add firmware "$debian"/usr/share/{seabios/bios-256k,qemu/{kvmvapic,linuxboot_dma}}.bin
	cat >"$staging/qemu" <<-EOF
		#!/bin/sh
		root=\$(dirname "\$0")/emulator
		exec "\$root/lib64/ld-linux-x86-64.so.2" --library-path "\$root/$lib" "\$root/bin/qemu-system-x86_64" -L "\$root/firmware" "\$@"
	EOF
	chmod +x "$staging/qemu"
}

# image NAME TAG packs $root as an image's only layer. The tag "any" matches every tag.
image() {
	ln -s /run "$root/var/run"
	echo root:x:0:0::/:/bin/sh >"$root/etc/passwd"
	mkdir -p "$staging/images/$1"
	tar -C "$root" -cf "$staging/images/$1/$2.tar" .
}

images() {
	# Without a certificate, the controller manager generates RSA keys at each start. Under emulation
	# that outlasts its startup probe, which does not verify the certificate.
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=lab -days 3650 -keyout - >"$work/serving.pem" 2>/dev/null
	for version in "${kubernetes_versions[@]}"; do
		for name in kubelet kube-{apiserver,controller-manager,scheduler,proxy}; do
			skeleton image
			add usr/local/bin "$packages/kubernetes-$version/$name"
			cp "$work/serving.pem" "$root/etc"
			if [[ $name = kubelet || $name = kube-proxy ]]; then
				add_iptables
				add usr/bin "$debian"/usr/bin/{mount,umount}
			fi
			if [[ $name = kube-scheduler ]]; then
				add usr/bin "$debian/usr/bin/busybox"
			fi
			image "$name" "v$version"
		done
	done

	skeleton image
	add usr/local/bin "$binaries/etcd"
	image etcd any

	skeleton image
	add opt/bin "$binaries/flanneld"
	add usr/bin "$debian/usr/bin/busybox"
	ln -s busybox "$root/usr/bin/cp"
	add_iptables
	image flannel any

	skeleton image
	add usr/bin "$debian/usr/bin/busybox"
	printf '#!/bin/busybox sh\ntrap exit TERM\nsleep 999999 &\nwait\n' >"$root/usr/bin/pause"
	chmod +x "$root/usr/bin/pause"
	image pause any

	skeleton image
	add usr/bin "$binaries/installer" "$debian/usr/sbin/grub-install"
	add_mkfs
	mkdir -p "$root"/{boot/EFI,usr/{install/amd64,lib/grub,share/{grub,locale}}}
	cp -r "$debian/usr/lib/grub/i386-pc" "$root/usr/lib/grub"
	# For GRUB, the installer only reads these sections of the unified kernel image.
	objcopy -I binary -O pei-x86-64 --rename-section .data=.linux --add-section .initrd="$staging/initrd" \
		--add-section .cmdline="$staging/cmdline" "$staging/vmlinuz" "$root/usr/install/amd64/vmlinuz.efi"
	image installer any
}

# An interrupted build leaves no partial output.
mkdir -p "$packages"
work=$(mktemp -d "$packages/.build-XXXXXX")
trap 'rm -rf "$work"' EXIT
staging=$work/out
mkdir "$staging"
download
rootfs
boot_files
nocloud
emulator
images
mv "$staging" "$out"
