#!/bin/sh
# Builds the release artifacts. Use it through "make dist"; see docs/how-to/install.md.
#   VERSION=... GO_LDFLAGS=... tools/dist.sh OUTPUT OS/ARCH...
set -eu
cd "$(dirname "$0")/.."
out=$1 stage=build/stage
shift
export CGO_ENABLED=0

die() {
	echo "tools/dist.sh: $*" >&2
	exit 1
}

echo "$VERSION" | grep -qxE '[A-Za-z0-9][A-Za-z0-9.-]*' || die "VERSION may contain only letters, digits, dots and hyphens"
[ $# -gt 0 ] || die "PLATFORMS is empty"
for platform; do
	case $platform in
	linux/amd64 | linux/arm64 | darwin/amd64 | darwin/arm64 | windows/amd64 | windows/arm64) ;;
	*) die "unknown platform \"$platform\" in PLATFORMS; use linux, darwin or windows with /amd64 or /arm64" ;;
	esac
done

for platform; do
	system=${platform%/*} arch=${platform#*/}
	dir=$stage/$system-$arch
	mkdir -p "$dir"
	case $platform in
	linux/amd64) commands="freehold freehold-agent freehold-csi metald metald-launch" ;;
	linux/*) commands="freehold freehold-agent" ;;
	*) commands=freehold ;;
	esac
	for command in $commands; do
		GOOS=$system GOARCH=$arch tools/build.sh "$command for $platform" "./cmd/$command" -ldflags "$GO_LDFLAGS" -o "$dir/"
	done
	if [ "$system" = linux ]; then
		tofu=$(GOOS=linux GOARCH=$arch tools/need.sh pinned-tofu)
		cp -f "$tofu" "$dir/tofu"
	fi
done

(cd tools/dist && ../build.sh "the packager" . -o "../../$stage/dist")
"$stage/dist" -version "$VERSION" -date "${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}" -stage "$stage" -out "$out" "$@"
