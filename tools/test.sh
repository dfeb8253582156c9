#!/bin/sh
# Runs one tier of tests, or parts of the soak tier. Use it through make; see CONTRIBUTING.md.
#   [PKG=...] [RUN=...] [RACE=0|1] [TEST_FLAGS=...] tools/test.sh fast|integration|PART...
#   tools/test.sh --parts
#
# Lists of packages, files and flags are split at spaces on purpose, and globbing is off.
# shellcheck disable=SC2046,SC2086
set -euf
cd "$(dirname "$0")/.."
PKG=${PKG:-./...} RUN=${RUN:-} RACE=${RACE:-} TEST_FLAGS=${TEST_FLAGS:-}

export FREEHOLD_BIN="$PWD/bin" FREEHOLD_NATS_LISTEN=127.0.0.1:0 PATH="$PATH:/usr/sbin:/sbin"
# By default a race-enabled binary sleeps for a second at exit, and the tests start many.
export GORACE=atexit_sleep_ms=50

# These packages start first, so that a run does not end with one of them alone on the machine.
# ./test/metal and ./test/atlas are far apart, because together their guests starve the other tests.
slow_packages="./test/metal ./test ./test/console ./internal/cloud/controller ./internal/tfprovider/atlas ./internal/cli ./internal/server ./test/atlas ./test/model"

die() {
	echo "tools/test.sh: $*" >&2
	exit 1
}

grep_tests() { grep -r --include='*_test.go' --exclude-dir=node_modules "$@" .; }

soak_parts() {
	grep_tests -h '^//soak:part ' | cut -d' ' -f2 | sort -u
	printf '%s\n' random fuzz
}

# check_tiers fails if a test would run in no tier or in no part.
check_tiers() {
	if grep_tests -E '^//go:build ' | grep -vE 'build integration( && soak)?$'; then
		die 'these files are in no tier; use "integration" or "integration && soak"'
	fi
	if grep -E '^func (Fuzz|Example)' /dev/null $(grep_tests -l '^//go:build integration'); then
		die 'fuzz targets and examples run only in files without a build tag'
	fi
	if grep_tests -xE '//soak:part (fast|integration|random|fuzz)'; then
		die 'these soak parts have reserved names; choose others'
	fi
	for file in $(grep_tests -lxE '//go:build integration && soak|//soak:part.*'); do
		grep -qx '//go:build integration && soak' "$file" || die "$file has a soak part, but not the soak build tag"
		if grep -q '^func Test' "$file" && [ "$(grep -cxE '//soak:part [a-z0-9-]+' "$file")" != 1 ]; then
			die "$file needs one line \"//soak:part NAME\", where NAME has only a-z, 0-9 and -; see CONTRIBUTING.md"
		fi
	done
}

with_line() { grep -lx "$1" /dev/null $files; }
untagged() { grep -L "^//go:build integration" /dev/null $files; }

# find_tests KIND FILE... sets $tests to a DIRECTORY:NAME for each function whose name starts with
# KIND and matches RUN, and $packages to their directories. It fails if there are none.
find_tests() {
	kind=$1
	shift
	tests=$(grep -oE "^func ($kind)[[:alnum:]_]*" /dev/null "$@" | sed 's|/[^/]*:func |:|' |
		RUN=${RUN%%/*} awk -F: '$2 != "TestMain" && $2 ~ ENVIRON["RUN"]')
	[ -n "$tests" ] || return 1
	found=yes
	packages=$(echo "$tests" | cut -d: -f1)
	packages=$(printf '%s\n' $slow_packages $packages | grep -xF "$packages" | awk '!seen[$0]++')
	echo "==> Running $part tests"
}

# need TOOL... exports the path of each tool as FREEHOLD_<TOOL>, installing it if necessary.
need() {
	for tool; do
		path=$(tools/need.sh "$tool") || exit
		export "FREEHOLD_$(echo "$tool" | tr a-z- A-Z_)=$path"
	done
}

need_root() {
	[ "$(id -u)" = 0 ] || die "$package needs root; run as root, or select other packages with PKG"
}

# prepare installs the prerequisites of the tagged tests in $packages.
prepare() {
	for package in $packages; do
		case $package in
		./test/metal) need_root && need guest versitygw tofu ceph-tools ;;
		./internal/metal/* | ./tools/guest/*) need_root && need guest versitygw ;;
		./test/atlas) need_root && need guest talosim-guest tofu kubectl postgres nginx dnsmasq ceph-tools ;;
		./test/console) need_root && need guest talosim-guest tofu kubectl chromium node-modules glewlwyd installer ceph-tools ;;
		./test/deploy) need tofu helm promtool ;;
		./test/talos) need_root && need tofu kubectl talosctl taloslab guest talosim-guest ;;
		./test) need mosquitto tofu kubectl postgres nginx openstack ;;
		./internal/cloud/controller/addons | ./internal/cloud/etcdarchive) need kubernetes ;;
		./internal/cloudprovider/storage | ./internal/csinode) need_root && need kubernetes mkfs ;;
		./internal/cloudprovider/*) need kubernetes ;;
		./internal/cloud/provider) need tofu openstack ;;
		./internal/cloud/* | ./internal/tfprovider/*) need tofu ;;
		./internal/kernel/store/postgres | ./internal/server) need postgres ;;
		./internal/kernel/ceph | ./internal/kernel/ceph/*) need ceph-tools ;;
		./internal/notify) need aiosmtpd tofu ;;
		./internal/kernel/blob) need versitygw ;;
		./internal/atlas/backups/repository) need versitygw age ;;
		./internal/talosim) need kubectl talosctl ;;
		./internal/agent/engine/bento) need postgres versitygw mosquitto redis kfake ;;
		esac
		case $part:$package in
		server-faults:./internal/notify) need_root && need postgres ;;
		backups:./test/atlas) need debian-guest versitygw ;;
		failover:./test/atlas) need swtpm ;;
		hardware:./test/metal) need debian-guest signed-guest swtpm dnsmasq ipxe-kernel ;;
		hardware:./test/atlas) need installer versitygw ;;
		addons:*) need cilium-chart metallb-chart local-path-provisioner ;;
		talos-local-volumes:*) need helm local-path-provisioner metallb-chart metallb-controller metallb-speaker ;;
		brokers:*) need rabbitmq mariadb mongodb opensearch ;;
		guests:./test/metal | volumes:./test/metal | migration-guests:* | region:* | check:*) need debian-guest ;;
		tenant-faults:*) need pinned-tofu && export FREEHOLD_TOFU="$FREEHOLD_PINNED_TOFU" ;; # the version that releases bundle
		systemd-*) need debian-guest pinned-tofu ;;
		packaging:./test/deploy) need_root && need kubernetes package-tools pinned-tofu postgres ;;
		esac
	done
}

# uninstrumented lists the libraries whose instrumentation by the race detector would dominate the run time.
# Do not list a package that uses sync.Map, such as the SQLite driver: the linker may pick its
# uninstrumented copy of the generic code, and every use of a sync.Map is then reported as a race.
uninstrumented="modernc.org/sqlite/lib modernc.org/libc/... modernc.org/memory crypto/internal/fips140/...
	golang.org/x/crypto/argon2 golang.org/x/crypto/blowfish golang.org/x/crypto/chacha20 golang.org/x/crypto/scrypt
	github.com/klauspost/compress/... github.com/ulikunitz/xz/... go.yaml.in/yaml/... gopkg.in/yaml.v3 regexp"

# run_tests RACE GOTESTSUM_FLAGS [GO TEST FLAG...] tests $packages, and prints where the time went.
run_tests() {
	race=$1 gotestsum_flags=$2 experiment=''
	shift 2
	if [ "$race" = 1 ]; then
		# In an uninstrumented package, the specialized allocators would not tell the race detector that memory is reused.
		experiment=nosizespecializedmalloc
		for pattern in $uninstrumented; do set -- "-gcflags=$pattern=-dwarf=false -race=false" "$@"; done
		# Only the last -gcflags that matches a package applies to it, so each repeats the Makefile's -dwarf.
		# Outside the standard library, inlining (off with -l) adds more compile time than it saves run time.
		# Only this module keeps the checks of unsafe pointers.
		set -- -race '-gcflags=all=-dwarf=false -d=checkptr=0 -l' '-gcflags=std=-dwarf=false -d=checkptr=0' \
			"-gcflags=$module/...=-dwarf=false -l" "$@"
	fi
	need gotestsum
	# The race detector needs cgo. GOGC speeds up the compiler and the linker, and must not reach the
	# tests. The linter runs vet.
	CGO_ENABLED=$race GOEXPERIMENT=$experiment GOGC=400 "$FREEHOLD_GOTESTSUM" --jsonfile "build/$part.json" --packages "$packages" $gotestsum_flags -- \
		-exec 'env -u GOGC -u GOEXPERIMENT' -count=1 -vet=off "$@" $TEST_FLAGS
	result=$?
	echo "$tests" | MODULE=$module awk -f tools/summary.awk - "build/$part.json" && return $result
}

# run_tagged is like run_tests for tests with a build tag. It selects $tests by name, because a tag
# only adds tests to the untagged ones. It runs in a subshell, so that neither the tools of a part nor
# a failure to install them affects the next part.
run_tagged() (
	umask 022 # QEMU and PostgreSQL run as other users and must be able to read the fixtures.
	prepare
	names=$(echo "$tests" | cut -d: -f2 | paste -sd'|')
	run_tests "$@" -run "^($names)\$${RUN#"${RUN%%/*}"}"
)

# format NAME prints the flag for a gotestsum output format, unless TEST_FLAGS asks for all output.
format() {
	case " $TEST_FLAGS " in
	*" -v "*) echo --format=standard-verbose ;;
	*) echo "--format=$1" ;;
	esac
}

run_part() {
	case $part in
	fast)
		find_tests 'Test|Fuzz|Example' $(untagged) || return 0
		if echo "$packages" | grep -qx ./test; then need tofu; fi
		run_tests "${RACE:-0}" "$(format pkgname)" -short -p $(($(nproc) + 1)) -timeout 25m -run "$RUN"
		;;
	integration)
		find_tests Test $(with_line '//go:build integration') || return 0
		# Each package runs one test per CPU. Tests also wait, and three packages keep the CPUs busy.
		run_tagged "${RACE:-1}" "$(format testname) --rerun-fails=1 --rerun-fails-run-root-test --rerun-fails-abort-on-data-race" \
			-tags integration -p 3 -timeout 45m
		;;
	random)
		find_tests 'Test|Fuzz|Example' $(untagged | grep -v '^\./test/[^/]*$') || return 0
		run_tests "${RACE:-1}" "$(format pkgname)" -shuffle=on -timeout 45m -run "$RUN"
		;;
	fuzz)
		find_tests Fuzz $(untagged) || return 0
		result=0
		for target in $tests; do
			echo "$target"
			go test -vet=off -run '^$' -fuzz "^${target#*:}\$" -fuzztime "${FUZZTIME:-30s}" -fuzzminimizetime 1x \
				$TEST_FLAGS "${target%:*}" || result=1
		done
		return $result
		;;
	talos-*)
		find_tests Test $(with_line "//soak:part $part") || return 0
		# These tests only run commands, so they need no race detector. The output shows each step as it ends.
		run_tagged 0 --format=standard-verbose -tags integration,soak -timeout 3h -exec 'env -u GOGC unshare --net'
		;;
	systemd-power-loss)
		find_tests Test $(with_line "//soak:part $part") || return 0
		run_tagged 0 --format=standard-verbose -tags integration,soak -timeout 5h
		;;
	*)
		find_tests Test $(with_line "//soak:part $part") || return 0
		run_tagged "${RACE:-1}" "$(format testname)" -tags integration,soak -p 1 -timeout 45m
		;;
	esac
}

if [ "$*" = --parts ]; then
	soak_parts
	exit
fi
for part; do
	printf '%s\n' fast integration $(soak_parts) | grep -qxF -e "$part" ||
		die "unknown PART \"$part\"; use one of:" $(soak_parts)
done
case $RACE in
'' | 0 | 1) ;;
*) die "RACE must be 0 or 1, not \"$RACE\"" ;;
esac
if echo "$RUN" | grep -q '/[^(]*|'; then
	die "put the alternatives in RUN in parentheses, as in '(TestA|TestB)/(x|y)'"
fi
check_tiers

# The test files of the selected packages, in all tiers, relative to the root.
module=$(go list -m)
files=$(go list -find -tags integration,soak -f '{{range .TestGoFiles}}{{$.ImportPath}}/{{.}} {{end}}{{range .XTestGoFiles}}{{$.ImportPath}}/{{.}} {{end}}' $PKG)
files=$(printf '%s\n' $files | sed "s|^$module|.|")

mkdir -p build
found='' failed=''
for part; do
	start=$(date +%s)
	run_part || failed="$failed $part"
	[ -z "$tests" ] || echo "==> The $part tests took $(($(date +%s) - start)) s, including builds"
done
[ -n "$found" ] || die "no test in \"$*\" matches PKG=$PKG RUN=$RUN; check the spelling and the tier"
[ -z "$failed" ] || die "failed:$failed"
