#!/bin/sh
# Creates the service's user, and restarts the service if it is running. It does not enable it.
set -e
name=@NAME@

if [ -e /usr/lib/sysusers.d/$name.conf ]; then
	systemd-sysusers $name.conf
fi
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload
	systemctl try-restart $name.service
fi
if [ $name = freehold ] && ! systemctl --quiet is-enabled $name.service 2>/dev/null; then
	echo "To set up this machine as a Freehold server, run: sudo freehold init"
fi
