#!/bin/sh
# Creates the service's user, and restarts the service if it is running. It does not enable it.
set -e
name=@NAME@

if [ -e /usr/lib/sysusers.d/$name.conf ]; then
	systemd-sysusers $name.conf
fi
# Ubuntu confines swtpm to the directories of libvirt. The rules also apply if swtpm is installed later.
vms=/var/lib/freehold/metald/vms
rules=/etc/apparmor.d/local/usr.bin.swtpm
if [ $name = metald ] && [ -d /etc/apparmor.d/local ] && ! grep -qsF $vms $rules; then
	printf '%s\n' '' '# The TPMs of Freehold VMs' "owner $vms/*/tpm/{,*} rwk," "$vms/*/lock r," "$vms/*/qemu.log w," \
		'unix (send, receive) type=stream,' >>$rules
	if [ -e /etc/apparmor.d/usr.bin.swtpm ] && aa-enabled --quiet 2>/dev/null; then
		apparmor_parser -r /etc/apparmor.d/usr.bin.swtpm || echo "Failed to reload the AppArmor profile of swtpm; VMs with a TPM may not start." >&2
	fi
fi
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload
	systemctl try-restart $name.service
fi
if [ $name = freehold ] && ! systemctl --quiet is-enabled $name.service 2>/dev/null; then
	echo "To set up this machine as a Freehold server, run: sudo freehold init"
fi
