#!/bin/sh
# Runs "go build", replacing its download messages with a progress line.
#   tools/build.sh LABEL PACKAGE [GO BUILD FLAG...]
set -eu
label=$1 package=$2
shift 2
exec >&2
# The compiler and the linker finish sooner if they collect garbage less often.
export GOGC="${GOGC:-400}"

start=$(date +%s)
shown=0 modules=0 compiled=0 total='' erase=''
[ ! -t 2 ] || erase=$(printf '\r\033[K')

# progress rewrites one line on a terminal, and otherwise prints a line every 30 seconds.
progress() {
	elapsed=$(($(date +%s) - start))
	if [ -n "$erase" ]; then
		printf '%s    %s (%ss)' "$erase" "$1" $elapsed
	elif [ $((elapsed - shown)) -ge 30 ]; then
		echo "    $1 (${elapsed}s)"
		shown=$elapsed
	fi
}

echo "==> Building $label"
{ go build -v "$@" "$package" 2>&1 && echo "exit 0" || echo "exit $?"; } | {
	while IFS= read -r line; do
		case $line in
		"exit "[0-9]*)
			printf %s "$erase"
			exit "${line#exit }"
			;;
		"go: downloading "*)
			modules=$((modules + 1))
			progress "downloading module $modules"
			;;
		*[[:space:]]*) printf '%s%s\n' "$erase" "$line" ;;
		*)
			compiled=$((compiled + 1))
			total=${total:-$(go list -deps "$package" 2>/dev/null | wc -l)}
			progress "compiling package $compiled of at most $total"
			;;
		esac
	done
	exit 1
}
