# Makes OpenSSH ask the metadata service for the one-time keys with which the host logs in as root,
# so that a guest needs no agent for that. cloud-init runs it at every boot. keys.go sets these variables:
#
#   routed  true if the guest can reach the metadata service
#   host    the address from which the host connects; logins from other addresses are not affected
#   url     where the keys are

root=${FREEHOLD_TEST_ROOT:-}
file=$root/etc/ssh/sshd_config.d/40-freehold.conf
PATH=$PATH:/usr/bin:/bin

# sshd normally starts after this script.
reload() { [ ! -s "$root/run/sshd.pid" ] || kill -HUP "$(cat "$root/run/sshd.pid")"; }

if ! $routed; then
	# Any machine on the LAN could pose as the host.
	[ -e "$file" ] || exit 0
	rm "$file" && reload
	exit
elif program=$(command -v curl); then
	fetch="$program -q --silent --fail --max-time 10 $url"
elif program=$(command -v python3); then
	fetch="$program -I -c \"import sys, urllib.request as r; print(r.urlopen(sys.argv[1], timeout=10).read().decode())\" $url"
else
	exit 0
fi

config="# Written at every boot for 'freehold ssh'.
Match User root Address $host
	AuthorizedKeysCommand $fetch
	AuthorizedKeysCommandUser nobody"

[ "$config" != "$(cat "$file" 2>/dev/null)" ] || exit 0
# A partial file could keep sshd from starting.
mkdir -p "${file%/*}" && printf '%s\n' "$config" >"$file.new" && sync "$file.new" && mv "$file.new" "$file" || exit
reload
