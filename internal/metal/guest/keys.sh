# Makes the guest's authorized_keys files match the VM's SSH keys. It runs as root in the guest, from
# cloud-init at every boot and from the guest agent after a change. keys.go sets these variables:
#
#   vm          identifies the VM, and differs for a clone
#   generation  identifies the keys, and grows with each change
#   keys        the authorized_keys lines, in base64
#   former      earlier keys, in base64, for a guest in which this script has never run
#   booting     true when cloud-init runs the script
#   routed      true if the guest can reach the metadata service
#
# Keys that the VM no longer has are removed from all accounts. Current keys are added to the
# accounts that cloud-init provisions, or to root without cloud-init. No other line changes.

root=${FREEHOLD_TEST_ROOT:-}
state=$root/var/lib/freehold/ssh-keys
PATH=$PATH:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL=C

# Prints "name options" for each account to which cloud-init gives the keys of its data source.
list_accounts='
from cloudinit import ssh_util, stages, util
from cloudinit.distros import ug_util

init = stages.Init()
users, _ = ug_util.normalize_users_groups(init.cfg, init.distro)
default, _ = ug_util.extract_default(users)

def guard(name, options):
    return options.replace("$USER", default or "NONE").replace("$DISABLE_USER", name)

for name, user in users.items():
    if default and user.get("ssh_redirect_user"):
        print(name, guard(name, ssh_util.DISABLE_USER_OPTS))
if util.get_cfg_option_bool(init.cfg, "allow_public_ssh_keys", True):
    if default:
        print(default)
    options = util.get_cfg_option_str(init.cfg, "disable_root_opts", ssh_util.DISABLE_USER_OPTS)
    print("root", guard("root", options) if util.get_cfg_option_bool(init.cfg, "disable_root", True) else "")
'

# Prints "action, owner, path, options" for each file in which sshd may look for keys.
list_files='
part == "accounts" { name = $1; sub(/^[^ ]* ?/, ""); options[name] = $0 }
part == "sshd" {
	sub(/=/, " ")
	if (FNR == 1) conditional = 0
	if (tolower($1) == "match") conditional = tolower($2) != "all"
	if (tolower($1) == "authorizedkeysfile") for (i = 2; i <= NF; i++) patterns[conditional] = patterns[conditional] " " $i
}
part == "passwd" && split($0, account, ":") >= 6 {
	n = split(patterns[0] " .ssh/authorized_keys .ssh/authorized_keys2" patterns[1], paths, " ")
	add = account[1] in options
	for (i = 1; i <= n; i++) {
		path = paths[i]
		gsub(/"/, "", path)
		if (path == "none") continue
		if (path !~ /^(\/|%h)/) path = "%h/" path
		personal = gsub(/%h/, account[6], path) + gsub(/%u/, account[1], path) + gsub(/%U/, account[3], path)
		if (add && personal) {
			print "add\t" account[3] ":" account[4] "\t" path "\t" options[account[1]]
			add = 0
		} else {
			print "remove\t-\t" path
		}
	}
}'

# Reads the list of our keys, in which the current ones follow "#current", and prints the new
# content of one file. Keys are compared without their options and comments. The exit status is 3 if
# the file needs no change.
filter='
function blob(  start, masked, fields) {
	start = "^[^ \t\"#]+[ \t]+AAAA[A-Za-z0-9+/]+"
	bare = $0
	sub(/^[ \t]+/, "", bare)
	masked = bare
	gsub(/\\"/, "__", masked)
	if (bare !~ start && match(masked, /^[^#]([^ \t"]|"[^"]*")*[ \t]+/)) bare = substr(bare, RLENGTH + 1)
	if (!match(bare, start)) return ""
	split(substr(bare, 1, RLENGTH), fields, " ")
	return fields[2]
}
{ key = blob() }
part == "ours" && $0 == "#current" { listing = 1 }
part == "ours" && key != "" {
	ours[key] = 1
	if (!listing) next
	current[key] = 1
	line = ENVIRON["options"] == "" ? $0 : ENVIRON["options"] " " bare
	if (ENVIRON["action"] == "add") added = added line "\n"
}
part == "file" {
	if (key in ours && (ENVIRON["action"] == "add" || !(key in current))) changed = 1
	else print
}
END { printf "%s", added; exit (changed || added != "") ? 0 : 3 }'

# Replaces the file $name in the working directory, atomically.
rewrite='
set -euC
[ "$action" = add ] || [ -r "$name" ] || exit 0
[ -e "$name" ] || : >"$name"
[ -f "$name" ]
content=$(awk "$filter" part=ours - part=file "./$name") || exit $(($? != 3))
new=./$name.freehold
rm -f "$new"
printf "${content:+%s\\n}" "$content" >"$new"
attributes=$(stat -Lc "%u:%g %a" "./$name")
chown -h "${attributes% *}" "$new" 2>/dev/null || true
chmod "${attributes#* }" "$new"
sync "$new"
mv -f "$new" "./$name"
sync .'

# Confirms a generation from a privileged port. It keeps trying for an hour, in case metald is down.
confirm='
import http.client, random, sys, time

deadline = time.monotonic() + 3600
while time.monotonic() < deadline:
    try:
        c = http.client.HTTPConnection("169.254.169.254", timeout=10, source_address=("", random.randrange(665, 1024)))
        c.request("PUT", "/v1/ssh_keys_installed/" + sys.argv[1])
        if c.getresponse().status < 500:
            break
    except (OSError, http.client.HTTPException):
        pass
    time.sleep(5)
'

# edit applies $action to $path. It runs as the owner of the directory, who could otherwise redirect
# root's writes with symbolic links.
edit() (
	directory=${path%/*}
	if [ ! -d "$directory" ]; then
		mkdir "$directory" && chown -h "$owner" "$directory" || exit
		restorecon "$directory" 2>/dev/null
	fi
	cd "$directory" || exit
	# A link to another account's directory would add the keys to that account.
	if [ "$action" = add ] && [ "$(stat -c %u .)" != "${owner%:*}" ]; then
		[ "$(pwd -P)" = "$(cd "${directory%/*}/" && pwd -P | sed 's,/$,,')/${directory##*/}" ] || exit
	fi
	export action options filter name="${path##*/}"
	if [ -O . ]; then
		exec sh -c "$rewrite"
	elif setpriv --version >/dev/null 2>&1; then
		exec setpriv --reuid "$(stat -c %u .)" --regid "$(stat -c %g .)" --clear-groups sh -c "$rewrite"
	fi
	exec su -s /bin/sh -c "$rewrite" "$(stat -c %U .)"
)

# python runs its arguments with cloud-init's interpreter.
python() {
	read -r shebang <"$(command -v cloud-init)" && ${shebang#??} "$@"
}

# save atomically replaces a state file with standard input.
save() {
	cat >"$state/new" && sync "$state/new" && mv "$state/new" "$state/$1"
}

install_keys() {
	done_vm= done_generation= failed=
	[ ! -f "$state/done" ] || read -r done_vm done_generation <"$state/done"
	if [ "$done_vm" = "$vm" ] && [ "$done_generation" -ge "$generation" ]; then
		# After a reboot from inside the guest, the seed can be older than the installed keys.
		# cloud-init would install its keys again if it has lost its state.
		if $booting && [ "$done_generation" -gt "$generation" ] && [ -d "$root/run/cloud-init" ]; then
			echo "allow_public_ssh_keys: false" >>"$root/run/cloud-init/cloud.cfg"
		fi
		return 0
	fi

	if [ "$done_vm" = "$vm" ]; then
		former=
	elif [ -e "$root/var/lib/cloud/instance" ] && command -v cloud-init >/dev/null; then
		python -c "$list_accounts" >"$state/accounts" || failed=1 # but still revoke
	else
		echo root >"$state/accounts" || return
	fi

	# Record the keys before installing them, so that an interruption cannot orphan one.
	{ echo '#current' && printf %s "$keys" | base64 -d; } >"$state/current" && : >>"$state/ours" || return
	printf %s "$former" | base64 -d |
		awk 'part == "new" || !/^#/ && !seen[$0]++' "$state/ours" - part=new "$state/current" >"$state/list" || return
	save ours <"$state/list" || return

	set --
	for config in "$root"/etc/ssh/sshd_config.d/*.conf "$root/etc/ssh/sshd_config"; do
		[ ! -f "$config" ] || set -- "$@" "$config"
	done
	awk "$list_files" part=accounts "$state/accounts" part=sshd "$@" part=passwd "$root/etc/passwd" >"$state/files" || return
	while IFS='	' read -r action owner path options; do
		[ "$action" = add ] || [ -f "$path" ] || continue
		edit <"$state/ours" || { echo "failed to update $path" >&2; failed=1; }
	done <"$state/files"
	[ -z "$failed" ] && save ours <"$state/current" && echo "$vm $generation" | save done
}

# provisioning reports whether cloud-init may still install the keys of an older seed.
provisioning() {
	set -- "$root/run/cloud-init"
	[ -e "$1/enabled" ] || [ -e "$1/status.json" ] || return
	[ ! -e "$1/result.json" ] && ! grep -qs '"stage": "modules' "$1/status.json"
}

main() {
	if ! $booting && provisioning; then
		echo "cloud-init has not provisioned the accounts yet" >&2
		return 1
	fi
	[ -d "$state" ] || mkdir -p "$state" || return
	umask 077
	exec 9>"$state/lock"
	if command -v flock >/dev/null; then flock 9; fi
	install_keys || return
	if $booting && $routed && [ "$generation" != 0 ]; then
		(exec >/dev/null 2>&1 9>&- && python -c "$confirm" "$generation") &
	fi
}

main </dev/null
