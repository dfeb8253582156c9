#!/bin/sh
# Stops the service, unless this is an upgrade. The data and the user are kept.
set -e
name=@NAME@

# dpkg passes the action, and rpm the number of versions that remain.
[ "$1" = remove ] || [ "$1" = 0 ] || exit 0
systemctl --quiet disable $name.service || true
[ -d /run/systemd/system ] || exit 0
systemctl stop $name.service
if [ $name = freehold-agent ] && [ -d /var/lib/freehold-agent ]; then
	systemd-run --quiet --wait --pipe --collect --uid=$name /usr/bin/freehold-agent stop-streams </dev/null || true
fi
