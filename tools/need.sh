#!/bin/sh
# Prints the path of a build or test tool, building or installing it if necessary.
#   tools/need.sh TOOL
# The tools are listed at the end of this file. Some are directories: the charts, postgres and kubernetes
# (the server binaries), package-tools, node-modules, guest, talosim-guest, signed-guest and debian-guest (VM images),
# taloslab (Talos and its container images) and openstack (a mirror for --provider-mirror).
# Tools are cached by version outside the tree, so they survive "git clean".
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/freehold

# pinned DIR MODULE prints the version in the tool's go.mod, without the "v".
pinned() { sed -n "s|^\(require \)\{0,1\}[[:space:]]*$2 v\([^ ]*\).*|\2|p" "$root/tools/$1/go.mod" | head -n 1; }

# lock PATH keeps other clones from installing PATH until the calling shell exits.
lock() {
	mkdir -p "$(dirname "$1")"
	exec 9>"$1.lock"
	flock -n 9 && return
	echo "Waiting for another process to install $1" >&2
	flock -w 3600 9 || { echo "tools/need.sh: $1.lock is still locked" >&2; exit 1; }
}

# build NAME VERSION PACKAGE LDFLAGS [TAGS [MODULE]] prints the cached binary's path. MODULE is a directory in tools,
# and defaults to NAME. It builds under a temporary name, so an interrupted build leaves no partial binary.
build() {
	bin=$cache/$1-$2/$1
	[ -x "$bin" ] || lock "$bin"
	if [ ! -x "$bin" ]; then
		rm -f "$bin.partial"
		# Tools compile faster without inlining. The pattern leaves out the standard library, which is
		# already compiled, and the linter's slowest analyzers. Releases bundle OpenTofu, so it keeps inlining.
		gcflags='-gcflags=github.com/...=-dwarf=false -l'
		[ "$1" != tofu ] || gcflags=''
		for try in 1 2 3; do
			if (cd "$root/tools/${6:-$1}" && CGO_ENABLED=0 ../build.sh "$1 $2 (once; cached in $cache)" "$3" \
				${gcflags:+"$gcflags"} -buildvcs=false -tags "${5:-}" -ldflags "-s -w $4" -o "$bin.partial"); then
				mv "$bin.partial" "$bin"
				break
			fi
			[ $try -lt 3 ] || { echo "tools/need.sh: $1 $2 could not be built" >&2; exit 1; }
			sleep $((try * 5))
		done
	fi
	echo "$bin"
}

# module_dir MODULE@VERSION prints the directory of a Go module's source, downloading it if necessary.
module_dir() { go -C / mod download "$1" && echo "$(go env GOMODCACHE)/$1"; }

conda_prefix() { echo "$cache/$(echo "$*" | tr ' =' _-)"; }

# conda PACKAGE=VERSION... prints the binary directory of these conda-forge packages, installing them if necessary.
conda() {
	dir=$(conda_prefix "$@")
	[ -e "$dir/.installed" ] || lock "$dir"
	if [ ! -e "$dir/.installed" ]; then
		command -v micromamba >/dev/null || { echo "tools/need.sh: install micromamba to get $* from conda-forge; see CONTRIBUTING.md" >&2; exit 1; }
		echo "==> Installing $* (once; cached in $dir)" >&2
		for try in 1 2 3; do
			rm -rf "$dir"
			timeout --foreground 10m micromamba create -qy -r "$cache/conda" -p "$dir" --override-channels -c conda-forge "$@" >&2 && break
			[ $try -lt 3 ] || { echo "tools/need.sh: $* could not be installed" >&2; exit 1; }
			sleep $((try * 5))
		done
		touch "$dir/.installed"
	fi
	echo "$dir/bin"
}

# prebuilt PACKAGE=VERSION NAME VERSION PACKAGE LDFLAGS [TAGS] is like build, but avoids compiling if
# micromamba can install that conda-forge package. An installed package always takes precedence.
prebuilt() {
	package=$1
	shift
	dir=$(conda_prefix "$package")
	if [ -e "$dir/.installed" ]; then
		echo "$dir/bin/$1"
		return
	fi
	if [ ! -x "$cache/$1-$2/$1" ] && command -v micromamba >/dev/null; then
		if dir=$(conda "$package"); then
			echo "$dir/$1"
			return
		fi
		echo "Building $1 from source instead." >&2
	fi
	build "$@"
}

# with_tofu_source COMMAND... appends the arguments that build the pinned OpenTofu.
with_tofu_source() {
	"$@" tofu "$(pinned tofu github.com/opentofu/opentofu)" github.com/opentofu/opentofu/cmd/tofu "-X github.com/opentofu/opentofu/version.dev=no"
}

# postgres_bin prints the binary directory of the newest installed PostgreSQL, if any.
postgres_bin() {
	for bin in $(printf '%s\n' /usr/lib/postgresql/*/bin | sort -rV) "$(dirname "$(command -v initdb || echo /none/initdb)")"; do
		if [ -x "$bin/initdb" ] && [ -x "$bin/postgres" ]; then
			echo "$bin"
			return
		fi
	done
}

# install HINT PACKAGE... installs Debian packages, or prints HINT and fails.
install() {
	hint=$1
	shift
	command -v apt-get >/dev/null && [ "$(id -u)" = 0 ] || { echo "tools/need.sh: install $hint" >&2; exit 1; }
	echo "installing Debian's $*" >&2
	for try in 1 2 3; do
		if { apt-get -qq update && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confold "$@"; } >&2; then
			return
		fi
		[ $try -lt 3 ] || { echo "tools/need.sh: $* could not be installed" >&2; exit 1; }
		sleep $((try * 5))
	done
}

# install_postgres installs the binaries without creating or starting a cluster.
install_postgres() {
	if [ "$(id -u)" = 0 ] && [ ! -e /etc/postgresql-common/createcluster.conf ]; then
		mkdir -p /etc/postgresql-common
		echo "create_main_cluster = false" >/etc/postgresql-common/createcluster.conf
	fi
	install "a PostgreSQL server (initdb and postgres); no cluster has to run" postgresql
}

# without_services UNIT... keeps Debian from starting these units when it installs their packages, and at every boot.
without_services() {
	if [ "$(id -u)" = 0 ] && [ -d /run/systemd/system ]; then
		units=$*
		systemctl -q mask --runtime "$@"
		trap 'systemctl -q unmask --runtime $units; echo $units | xargs -n 1 systemctl -q disable 2>/dev/null || true' EXIT
	fi
}

# broker BINARY PACKAGE [UNITS] prints the binary's path, installing it if necessary.
broker() {
	export PATH="/usr/lib/rabbitmq/bin:$PATH:/usr/sbin"
	if ! command -v "$1" >/dev/null; then
		# shellcheck disable=SC2086 # This is a list.
		without_services "$2.service" ${3:-}
		install "$1; its service does not have to run" "$2"
	fi
	command -v "$1"
}

# ceph_path prints the path of the ceph command. It also installs Ceph's daemons and QEMU's driver.
ceph_path() {
	packages='' units=''
	command -v rbd >/dev/null || packages=ceph-common units="ceph.target rbdmap.service"
	command -v ceph-crash >/dev/null || units="$units ceph-crash.service"
	for daemon in ceph-mon ceph-mgr ceph-osd; do
		command -v $daemon >/dev/null || packages="$packages $daemon" units="$units $daemon.target $daemon.service"
	done
	# "qemu-img --help" lists the driver even if it is not installed.
	qemu-img create -f rbd -o help >/dev/null 2>&1 || packages="$packages qemu-utils qemu-block-extra"
	# shellcheck disable=SC2086 # These are lists.
	if [ -n "$packages" ]; then
		[ -z "$units" ] || without_services $units
		install "Ceph's commands and daemons, and QEMU's RBD driver; no service has to run" $packages
	fi
	command -v ceph
}

# qemu prints QEMU's path. It also installs the other prerequisites of a VM host.
qemu() {
	for need in qemu-system-x86_64 qemu-img mke2fs nft iptables-legacy ip sysctl script openssl curl python3 xz /usr/share/OVMF/OVMF_CODE_4M.fd; do
		if ! { PATH=$PATH:/usr/sbin:/sbin command -v "$need" || [ -e "$need" ]; } >/dev/null; then
			install "QEMU for x86-64, qemu-img, OVMF, e2fsprogs, nftables, iptables, iproute2, sysctl, script, openssl, curl, python3 and xz" \
				qemu-system-x86 qemu-utils ovmf seabios e2fsprogs nftables iptables iproute2 procps bsdutils openssl curl python3 xz-utils
			break
		fi
	done
	command -v qemu-system-x86_64
}

# guest prints the directory of the test guest, building it if necessary. The cache key covers all
# inputs except Debian packages, whose versions change on the mirror.
guest() {
	key=$(cd "$root" && {
		find tools/guest/build tools/guest/init internal/kernel/atomicfile internal/testkit/workload/records -type f -name '*.go' ! -name '*_test.go' | LC_ALL=C sort | xargs sha256sum
		go env GOVERSION
		grep -E 'backoff/v7|go-diskfs|renameio|netlink |yaml/v4|x/sys' go.mod
	} | sha256sum | cut -c 1-16)
	dir=$cache/guest-$key
	[ -e "$dir/SHA256SUMS" ] || lock "$dir"
	if [ ! -e "$dir/SHA256SUMS" ]; then
		for program in apt-get dpkg-deb; do
			command -v $program >/dev/null || { echo "tools/need.sh: the guest is built from Debian's packages, with $program" >&2; exit 1; }
		done
		echo "building the guest for VM tests (once; it goes to $dir)" >&2
		(cd "$root" && PATH=$PATH:/usr/sbin:/sbin go run ./tools/guest/build -o "$dir" -packages "$cache/guest-packages") >&2
	fi
	echo "$dir"
}

# talosim_guest prints the directory of the guest that simulates Talos, building it if necessary.
talosim_guest() {
	base=$(guest)
	cd "$root"
	# Only this module's packages have no version.
	sources=$(CGO_ENABLED=0 go list -deps -f '{{with .Module}}{{if .Main}}{{range $.GoFiles}}{{slice $.ImportPath (len $.Module.Path)}}/{{.}} {{end}}{{end}}{{end}}' ./tools/guest/talosim)
	key=$({
		basename "$base"
		for file in $sources /go.mod /tools/guest/talosim.sh; do cat ".$file"; done
	} | sha256sum | cut -c 1-16)
	dir=$cache/talosim-guest-$key
	[ -e "$dir/SHA256SUMS" ] || lock "$dir"
	if [ ! -e "$dir/SHA256SUMS" ]; then
		echo "==> Building the guest that simulates Talos (once; cached in $dir)" >&2
		PATH=$PATH:/usr/sbin:/sbin tools/guest/talosim.sh "$base" "$dir" >&2
	fi
	echo "$dir"
}

# signed_guest prints the directory of the guest for Secure Boot, building it if necessary.
signed_guest() {
	base=$(guest)
	dir=$cache/signed-guest-$(cat "$base/SHA256SUMS" "$root/tools/guest/signed.sh" | sha256sum | cut -c 1-16)
	[ -d "$dir" ] || lock "$dir"
	if [ ! -d "$dir" ]; then
		command -v mcopy >/dev/null || install mtools mtools
		"$root/tools/guest/signed.sh" "$base" "$dir" >&2
	fi
	echo "$dir"
}

# debian_guest prints the directory of the stock Debian guest, building it if necessary.
debian_guest() {
	dir=$cache/debian-guest-$(sha256sum <"$root/tools/guest/debian.sh" | cut -c 1-16)
	[ -d "$dir" ] || lock "$dir"
	if [ ! -d "$dir" ]; then
		command -v mmdebstrap >/dev/null || install mmdebstrap mmdebstrap
		echo "==> Building the Debian guest (once; cached in $dir)" >&2
		PATH=$PATH:/usr/sbin:/sbin "$root/tools/guest/debian.sh" "$dir" >&2
	fi
	echo "$dir"
}

# installer prints the path of the installer ISO, building it if necessary. Its tests also need xorriso.
installer() {
	export PATH="$PATH:/usr/sbin:/sbin"
	for need in xorriso mformat depmod grub-mkrescue /usr/lib/grub/i386-pc /usr/lib/grub/x86_64-efi; do
		command -v $need >/dev/null || [ -e $need ] || install "xorriso, mtools, kmod, and GRUB's files for BIOS and UEFI" \
			xorriso mtools kmod grub-common grub-pc-bin grub-efi-amd64-bin
	done
	iso=$cache/installer-$(cat "$root"/tools/guest/installer/* | sha256sum | cut -c 1-16).iso
	[ -e "$iso" ] || lock "$iso"
	if [ ! -e "$iso" ]; then
		echo "==> Building the installer ISO (once; cached as $iso)" >&2
		"$root/tools/guest/installer/build.sh" "$iso" >&2
	fi
	echo "$iso"
}

# taloslab prints the directory of the Talos lab's images, building them if necessary.
taloslab() {
	export PATH="$PATH:/usr/sbin:/sbin"
	for need in dnsmasq ip mmdebstrap mksquashfs depmod objcopy openssl sfdisk xz; do
		command -v $need >/dev/null || install "dnsmasq, iproute2, mmdebstrap, squashfs-tools, kmod, binutils, openssl, fdisk and xz" \
			dnsmasq-base iproute2 mmdebstrap squashfs-tools kmod binutils openssl fdisk xz-utils
	done
	key=$(cd "$root/tools" && cat taloslab/build.sh taloslab/cryptsetup taloslab/init taloslab/*.toml flannel/go.mod talosctl/go.mod | sha256sum | cut -c 1-16)
	dir=$cache/taloslab-$key
	[ -d "$dir" ] || lock "$dir"
	if [ ! -d "$dir" ]; then
		command -v micromamba >/dev/null || { echo "tools/need.sh: install micromamba; the lab's Kubernetes comes from conda-forge" >&2; exit 1; }
		binaries=$cache/taloslab-packages/bin
		for package in github.com/siderolabs/talos/internal/app/machined github.com/siderolabs/talos/cmd/installer go.etcd.io/etcd/server/v3; do
			name=$(basename $package | sed s/^v3$/etcd/)
			(cd "$root/tools/talosctl" && CGO_ENABLED=0 ../build.sh "$name" $package \
				-buildvcs=false -tags grpcnotrace,tcell_minimal -ldflags "-s -w" -o "$binaries/$name")
		done
		(cd "$root/tools/flannel" && CGO_ENABLED=1 ../build.sh flanneld github.com/flannel-io/flannel \
			-buildvcs=false -ldflags "-s -w" -o "$binaries/flanneld")
		echo "==> Building the Talos lab (once; cached in $dir)" >&2
		"$root/tools/taloslab/build.sh" "$dir" "$binaries" "$cache/taloslab-packages" >&2
	fi
	echo "$dir"
}

# node_modules prints the directory of the console's npm packages, installing them if necessary.
node_modules() {
	cd "$root/internal/web"
	if ! cmp -s package-lock.json node_modules/.installed; then
		command -v npm >/dev/null || { echo "tools/need.sh: install Node.js 26 or later, with npm" >&2; exit 1; }
		npm ci --no-audit --no-fund >&2
		cp package-lock.json node_modules/.installed
	fi
	echo "$PWD/node_modules"
}

case ${1:-} in
postgres)
	found=$(postgres_bin)
	if [ -z "$found" ]; then
		install_postgres
		found=$(postgres_bin)
	fi
	echo "$found"
	;;
tofu)
	if [ -n "${FREEHOLD_TOFU:-}" ]; then
		realpath -es "$FREEHOLD_TOFU"
		exit
	fi
	if found=$(command -v tofu); then
		minimum=$(sed -n 's/.*MinVersion *= "\(.*\)"/\1/p' "$root/internal/cloud/tofu/binary.go")
		# The server also runs it with a minimal environment.
		version=$(env -i PATH="$PATH" HOME="$HOME" TF_CLI_CONFIG_FILE=/dev/null "$found" version 2>/dev/null | sed -n 's/^OpenTofu v//p')
		if printf '%s\n' "$minimum" "$version" | sort -CV; then
			realpath -s "$found"
			exit
		fi
		echo "Ignoring $found: its version is ${version:-unknown}, and Freehold needs $minimum or later." >&2
	fi
	found=$(with_tofu_source prebuilt opentofu=1.11.5)
	ln -sf "$found" "$cache/tofu" # for a server that is started without make
	echo "$found"
	;;
pinned-tofu)
	platform=$(go env GOOS)-$(go env GOARCH)
	[ "$platform" = "$(go env GOHOSTOS)-$(go env GOHOSTARCH)" ] || cache=$cache/$platform
	with_tofu_source build
	;;
helm)
	dir=$(conda kubernetes-helm=4.2.0)
	echo "$dir/helm"
	;;
kubernetes)
	conda kubernetes-server=1.34.3 etcd=3.4.16
	;;
promtool)
	broker promtool prometheus
	;;
package-tools)
	for need in rpm skopeo umoci systemd-analyze; do
		command -v $need >/dev/null || install "rpm, skopeo, umoci and systemd" rpm skopeo umoci systemd
	done
	dirname "$(command -v skopeo)"
	;;
cilium-chart)
	dir=$(module_dir github.com/cilium/cilium@v1.20.6)
	echo "$dir/install/kubernetes/cilium"
	;;
metallb-chart)
	dir=$(module_dir "go.universe.tf/metallb@v$(pinned metallb go.universe.tf/metallb)")
	echo "$dir/charts/metallb"
	;;
metallb-controller | metallb-speaker)
	build "$1" "$(pinned metallb go.universe.tf/metallb)" "go.universe.tf/metallb/${1#metallb-}" "" "" metallb
	;;
local-path-provisioner)
	build "$1" "$(pinned "$1" "github.com/rancher/$1")" "github.com/rancher/$1" ""
	;;
gotestsum)
	build gotestsum "$(pinned gotestsum gotest.tools/gotestsum)" gotest.tools/gotestsum ""
	;;
kubectl)
	version=$(pinned kubectl k8s.io/kubectl)
	prebuilt kubernetes-client=1.34.3 kubectl "1.${version#0.}" . "-X k8s.io/component-base/version.gitVersion=v1.${version#0.}"
	;;
talosctl)
	version=$(pinned talosctl github.com/siderolabs/talos)
	prebuilt "talosctl=$version" talosctl "$version" github.com/siderolabs/talos/cmd/talosctl "" grpcnotrace
	;;
golangci-lint)
	# The prebuilt 2.12 is unsuitable: its cache reports findings under the paths of another clone.
	build golangci-lint "$(pinned golangci-lint github.com/golangci/golangci-lint/v2)" github.com/golangci/golangci-lint/v2/cmd/golangci-lint ""
	;;
actionlint | shellcheck)
	dir=$(conda actionlint=1.7.12 shellcheck=0.11.0)
	echo "$dir/$1"
	;;
versitygw)
	build versitygw "$(pinned versitygw github.com/versity/versitygw)" github.com/versity/versitygw/cmd/versitygw ""
	;;
aiosmtpd)
	command -v aiosmtpd >/dev/null || install "the SMTP server aiosmtpd" python3-aiosmtpd
	command -v aiosmtpd
	;;
mosquitto)
	broker mosquitto mosquitto
	;;
redis)
	broker redis-server redis-server
	;;
rabbitmq)
	broker rabbitmq-server rabbitmq-server "epmd.service epmd.socket"
	;;
mariadb)
	broker mariadbd mariadb-server-core
	;;
mongodb)
	dir=$(conda mongodb=8.0.23)
	echo "$dir/mongod"
	;;
opensearch)
	dir=$(conda opensearch=3.5.0)
	echo "$dir/opensearch"
	;;
kfake)
	build kfake "$(pinned kfake github.com/twmb/franz-go/pkg/kfake)" . ""
	;;
openstack)
	module=github.com/terraform-provider-openstack/terraform-provider-openstack/v3
	version=$(pinned openstack $module)
	bin=$(build openstack "$version" $module "")
	mirror=$cache/openstack-$version/mirror
	place=$mirror/registry.opentofu.org/terraform-provider-openstack/openstack/$version/$(go env GOOS)_$(go env GOARCH)
	mkdir -p "$place"
	[ -e "$place/terraform-provider-openstack_v$version" ] || ln -f "$bin" "$place/terraform-provider-openstack_v$version"
	echo "$mirror"
	;;
age)
	for need in age zstd jq; do
		command -v $need >/dev/null || install "age, zstd and jq" age zstd jq
	done
	command -v age
	;;
dnsmasq)
	export PATH="$PATH:/usr/sbin"
	command -v dnsmasq >/dev/null || install dnsmasq dnsmasq-base
	command -v dnsmasq
	;;
mkfs)
	export PATH="$PATH:/usr/sbin"
	for need in losetup mkfs.ext4 mkfs.xfs; do
		command -v $need >/dev/null || install "losetup, e2fsprogs and xfsprogs" mount e2fsprogs xfsprogs
	done
	command -v mkfs.xfs
	;;
ipxe-kernel)
	[ -e /usr/lib/ipxe/ipxe.lkrn ] || install iPXE ipxe
	echo /usr/lib/ipxe/ipxe.lkrn
	;;
glewlwyd)
	if ! command -v glewlwyd >/dev/null; then
		without_services glewlwyd.service
		# The package fails to install without a database of its own.
		install "glewlwyd; its service does not have to run" dbconfig-sqlite3 glewlwyd
	fi
	command -v glewlwyd
	;;
nginx)
	export PATH="$PATH:/usr/sbin"
	command -v nginx >/dev/null || install nginx nginx-light
	command -v nginx
	;;
chromium)
	# The headless shell needs a quarter less CPU time than the full browser, which also works.
	if ! command -v chromium-headless-shell >/dev/null && ! command -v chromium >/dev/null; then
		install Chromium chromium-headless-shell fonts-inter fonts-dejavu-core
	fi
	command -v chromium-headless-shell || command -v chromium
	;;
node-modules)
	node_modules
	;;
qemu)
	qemu
	;;
guest)
	qemu >/dev/null # needed to build and boot the image
	guest
	;;
talosim-guest)
	qemu >/dev/null
	talosim_guest
	;;
signed-guest)
	qemu >/dev/null
	signed_guest
	;;
ceph-tools)
	ceph_path
	;;
swtpm)
	command -v swtpm >/dev/null || install swtpm swtpm
	command -v swtpm
	;;
debian-guest)
	qemu >/dev/null
	debian_guest
	;;
installer)
	installer
	;;
taloslab)
	taloslab
	;;
*)
	echo "usage: tools/need.sh tofu|pinned-tofu|kubectl|helm|kubernetes|cilium-chart|metallb-chart|metallb-controller|metallb-speaker|local-path-provisioner|promtool|package-tools|talosctl|golangci-lint|actionlint|shellcheck|gotestsum|postgres|age|dnsmasq|ipxe-kernel|glewlwyd|nginx|versitygw|aiosmtpd|mosquitto|redis|kfake|rabbitmq|mariadb|mongodb|opensearch|openstack|chromium|node-modules|qemu|guest|talosim-guest|signed-guest|ceph-tools|swtpm|debian-guest|installer|taloslab" >&2
	exit 2
	;;
esac
