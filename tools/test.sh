#!/bin/sh
# Runs one tier of tests, or parts of the soak tier. Use it through make; see CONTRIBUTING.md.
#   [PKG=...] [RUN=...] [TEST_FLAGS=...] tools/test.sh fast|integration|chaos|guests|talos|random|fuzz...
set -euf
cd "$(dirname "$0")/.."
PKG=${PKG:-./...} RUN=${RUN:-} TEST_FLAGS=${TEST_FLAGS:-}

export FREEHOLD_BIN="$PWD/bin" FREEHOLD_NATS_LISTEN=127.0.0.1:0 PATH="$PATH:/usr/sbin:/sbin"
# By default a race-enabled binary sleeps for a second at exit, and the tests start many.
export CGO_ENABLED=1 GORACE=atexit_sleep_ms=50

# Instrumenting SQLite, cryptography and compression would dominate the run time. The linter runs vet.
# Do not list a package that uses sync.Map, such as the SQLite driver: the linker may pick its
# uninstrumented copy of the generic code, and every use of a sync.Map is then reported as a race.
flags="-count=1 -vet=off -race"
for pattern in modernc.org/sqlite/lib modernc.org/libc/... modernc.org/memory crypto/internal/... \
	golang.org/x/crypto/... github.com/klauspost/compress/...; do
	flags="$flags -gcflags=$pattern=-race=false"
done

die() {
	echo "tools/test.sh: $*" >&2
	exit 1
}

for part; do
	case $part in
	fast | integration | chaos | guests | talos | random | fuzz) ;;
	*) die "unknown PART \"$part\"; use chaos, guests, talos, random or fuzz" ;;
	esac
done
if echo "$RUN" | grep -q '/[^(]*|'; then
	die "put the alternatives in RUN in parentheses, as in '(TestA|TestB)/(x|y)'"
fi

# The test files of the selected packages, in all tiers, relative to the root.
module=$(go list -m)
files=$(go list -find -tags integration,soak -f '{{range .TestGoFiles}}{{$.ImportPath}}/{{.}} {{end}}{{range .XTestGoFiles}}{{$.ImportPath}}/{{.}} {{end}}' $PKG)
files=$(printf '%s\n' $files | sed "s|^$module|.|")

if find . -name '*_test.go' -exec grep -HE '^//go:build .*(integration|soak)' {} + | grep -vE 'build integration( && soak)?$'; then
	die 'these files are in no tier; use "integration" or "integration && soak"'
fi

# find_tests KIND FILE... sets $tests to a DIRECTORY:NAME for each function whose name starts with
# KIND and matches RUN, and $packages to their directories. It fails if there are none.
find_tests() {
	kind=$1
	shift
	tests=$(grep -oE "^func ($kind)[[:alnum:]_]*" /dev/null "$@" | sed 's|/[^/]*:func |:|' |
		RUN=${RUN%%/*} awk -F: '$2 != "TestMain" && $2 ~ ENVIRON["RUN"]')
	packages=$(echo "$tests" | cut -d: -f1 | uniq)
	[ -n "$tests" ] && found=yes && echo "==> Running $part tests"
}

tagged() { grep -lx "//go:build $1" /dev/null $files; }
untagged() { grep -L "^//go:build integration" /dev/null $files; }

# need TOOL... exports the path of each tool as FREEHOLD_<TOOL>, installing it if necessary.
need() {
	for tool; do
		path=$(tools/need.sh "$tool") || exit
		export "FREEHOLD_$(echo "$tool" | tr a-z- A-Z_)=$path"
	done
}

# prepare installs the prerequisites of the tagged tests in $packages.
prepare() {
	for package in $packages; do
		case $package in
		*metal* | ./tools/guest/*)
			[ "$(id -u)" = 0 ] || die "$package needs root; run as root, or select other packages with PKG"
			need guest versitygw
			if [ "$part:$package" = guests:./test/metal ]; then need debian-guest; fi
			;;
		./test) need tofu kubectl postgres nginx openstack ;;
		./test/atlas)
			[ "$(id -u)" = 0 ] || die "$package needs root"
			need guest talosim-guest tofu kubectl postgres nginx
			if [ "$part" = guests ]; then need debian-guest; fi
			;;
		./test/console)
			[ "$(id -u)" = 0 ] || die "$package needs root"
			need guest talosim-guest tofu kubectl chromium node-modules
			;;
		./test/deploy)
			[ "$(id -u)" = 0 ] || die "$package needs root"
			need tofu helm kubernetes promtool package-tools postgres
			;;
		./test/talos)
			[ "$(id -u)" = 0 ] || die "$package needs root"
			need tofu kubectl talosctl taloslab guest talosim-guest
			;;
		./internal/cloud/provider) need tofu openstack ;;
		./internal/cloud/* | ./internal/tfprovider/*) need tofu ;;
		./internal/kernel/store/postgres | ./internal/server) need postgres ;;
		./internal/kernel/blob) need versitygw ;;
		./internal/talosim) need kubectl talosctl ;;
		./internal/agent/engine/bento)
			need postgres versitygw mosquitto redis kfake
			if [ "$part" = chaos ]; then need rabbitmq mariadb; fi
			;;
		esac
	done
}

# run_tagged TAGS TIMEOUT [GOTESTSUM FLAG...] runs $tests, one package at a time. They are selected
# by name, because a build tag only adds tests to the untagged ones.
run_tagged() {
	tags=$1 timeout=$2
	shift 2
	umask 022 # QEMU and PostgreSQL run as other users and must be able to read the fixtures.
	prepare
	need gotestsum
	names=$(echo "$tests" | cut -d: -f2 | paste -sd'|')
	"$FREEHOLD_GOTESTSUM" --format testname --jsonfile "build/$part.json" --packages "$packages" "$@" -- \
		$flags -tags "$tags" -p 1 -timeout "$timeout" -run "^($names)\$${RUN#"${RUN%%/*}"}" $TEST_FLAGS
	result=$?
	TESTS=$(echo "$tests" | sed "s|^\.|$module|") awk -f tools/summary.awk "build/$part.json" && return $result
}

run_part() {
	case $part in
	fast)
		find_tests 'Test|Fuzz|Example' $(untagged) || return 0
		if echo "$packages" | grep -qx ./test; then need tofu; fi
		go test $flags -short -timeout 10m -run "$RUN" $TEST_FLAGS $packages
		;;
	integration)
		find_tests Test $(tagged integration) || return 0
		run_tagged integration 20m --rerun-fails=1 --rerun-fails-run-root-test --rerun-fails-abort-on-data-race
		;;
	chaos)
		find_tests Test $(tagged 'integration && soak' | grep -vE 'metal|guest|test/talos/') || return 0
		run_tagged integration,soak 90m
		;;
	guests)
		find_tests Test $(tagged 'integration && soak' | grep -E 'metal|guest') || return 0
		run_tagged integration,soak 3h
		;;
	talos)
		find_tests Test $(tagged 'integration && soak' | grep test/talos/) || return 0
		prepare
		# The test only runs commands, so it needs no race detector. -v shows each step as it ends.
		CGO_ENABLED=0 go test -v -count=1 -vet=off -tags integration,soak -timeout 3h -exec 'unshare --net' -run "$RUN" $packages $TEST_FLAGS
		;;
	random)
		find_tests Test $(untagged | grep -v '^\./test/[^/]*$') || return 0
		go test $flags -timeout 60m -run "$RUN" $TEST_FLAGS $packages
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
	esac
}

mkdir -p build
found= failed=
for part; do
	run_part || failed="$failed $part"
done
[ -n "$found" ] || die "no test in \"$*\" matches PKG=$PKG RUN=$RUN; check the spelling and the tier"
[ -z "$failed" ] || die "failed:$failed"
