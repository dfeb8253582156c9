# shellcheck shell=sh
# The commands of the installer's shells.

# The note is at 60 MiB, after the copy of the disc.
note_sector=122880

# say also prints to the serial port, where tests read it.
say() { echo "guest: $*" | tee /dev/ttyS0; }

load_modules() {
	while read -r module; do insmod "/modules/$module" 2>/dev/null; done <"/modules/$1"
}

# disk prints the writable disk. The seed is read-only.
disk() {
	for device in /sys/block/[sv]d?; do
		if grep -qsx 0 "$device/ro"; then echo "/dev/${device##*/}"; fi
	done
}

note() { dd if="$(disk)" skip=$note_sector count=1 status=none | tr -d '\0'; }

# setup NOTE copies the first disc, which also boots as a disk, and stores a note.
setup() {
	dd if=/dev/sr0 of="$(disk)" bs=1M status=none &&
		printf %s "$1" | dd of="$(disk)" seek=$note_sector conv=sync,fsync status=none &&
		say installed
}

# label DRIVE prints the label of a disc, or nothing if the drive is empty.
label() { dd if="/dev/sr$1" bs=2048 skip=16 count=1 iflag=direct 2>/dev/null | head -c 72 | tail -c 32 | tr -d ' '; }

# await_input NAME waits for an event of an input device.
await_input() {
	until name=$(grep -l "$1" /sys/class/input/event*/device/name); do sleep 0.1; done
	dd if="/dev/input/$(basename "${name%%/device/*}")" of=/dev/null bs=24 count=1 status=none
}
