# Gives a clone its own machine ID, which cloud-init leaves as it is. cloud-init runs this at every boot.
# seed.go sets the variable "instance", which differs for a clone but not for a restored VM.

root=${FREEHOLD_TEST_ROOT:-}
state=$root/var/lib/freehold/machine-id
PATH=$PATH:/usr/bin:/bin
umask 022

# replace atomically replaces the file $1 with the line $2.
replace() {
	echo "$2" >"$1.new" && sync "$1.new" && mv -f "$1.new" "$1" || return
	restorecon "$1" 2>/dev/null
	sync "${1%/*}"
}

id=$(cat "$root/etc/machine-id" 2>/dev/null) && [ -n "$id" ] || exit 0
last_instance= last_id=
[ ! -f "$state" ] || read -r last_instance last_id <"$state"

if [ "$id" = "$last_id" ]; then
	[ "$instance" != "$last_instance" ] || exit 0
	id=$(tr -d - </proc/sys/kernel/random/uuid) || exit
	dbus=$root/var/lib/dbus/machine-id
	if [ -f "$dbus" ] && [ ! -L "$dbus" ]; then
		replace "$dbus" "$id" || exit
	fi
	replace "$root/etc/machine-id" "$id" || exit
	# journalctl finds the journal by the machine ID.
	[ ! -d "$root/run/systemd/system" ] || systemctl try-restart --no-block systemd-journald.service
fi
mkdir -p "${state%/*}" && replace "$state" "$instance $id"
