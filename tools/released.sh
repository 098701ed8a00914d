#!/usr/bin/env bash
# released.sh [VERSION] builds a release listed in RELEASES, by default the latest, and prints a directory with its
# source in src/ and its binaries in bin/. Builds are cached by commit under $IAPMESH_RELEASE_CACHE or the user's cache
# directory. The directory is created atomically.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
	echo "released: $*" >&2
	exit 1
}

wanted=${1:-} version='' commit=''
while read -r line || [ -n "$line" ]; do
	case $line in '' | '#'*) continue ;; esac
	[[ $line =~ ^([0-9]+\.[0-9]+(\.[0-9]+)?)\ ([0-9a-f]{40})$ ]] ||
		fail "RELEASES has the line \"$line\": want a version, a space and a full commit"
	if [ -z "$wanted" ] || [ "$wanted" = "${BASH_REMATCH[1]}" ]; then
		version=${BASH_REMATCH[1]} commit=${BASH_REMATCH[3]}
	fi
done <RELEASES
[ -n "$commit" ] || fail "RELEASES names no release${wanted:+ $wanted}"

cache=${IAPMESH_RELEASE_CACHE:-${XDG_CACHE_HOME:-${HOME:?set IAPMESH_RELEASE_CACHE}/.cache}/iapmesh/releases}
mkdir -p "$cache"
cache=$(cd "$cache" && pwd)
dir=$cache/$commit

whole() { [ -x "$dir/bin/iapmesh" ] && [ -x "$dir/bin/terraform-provider-iapmesh" ] && [ -f "$dir/src/go.mod" ]; }

if ! whole; then
	git cat-file -e "$commit^{commit}" 2>/dev/null ||
		fail "release $version is commit $commit, which this copy of the source lacks:" \
			'use a full clone, or run "git fetch --unshallow"'
	[ ! -e "$dir" ] || fail "$dir is incomplete: delete it"
	echo "building release $version into $dir" >&2
	work=$(mktemp -d "$cache/building.XXXXXX")
	trap 'rm -rf "$work"' EXIT
	mkdir -p "$work/$commit/src"
	git archive "$commit" | tar -x -C "$work/$commit/src"
	(
		# Use the current flags, so that packages unchanged since the release come from the build cache.
		GOFLAGS=$(<tools/goflags)
		export CGO_ENABLED=0 GOWORK=off GOFLAGS
		cd "$work/$commit/src"
		go build -ldflags '-s -w' -o ../bin/ ./cmd/iapmesh
		go build -C cmd/terraform-provider-iapmesh -ldflags '-s -w' -o ../../../bin/ .
	) >&2
	# The move fails if a concurrent run finished first, in which case that run's result is used.
	mv "$work/$commit" "$cache/" 2>/dev/null || whole || fail "cannot write $dir"
fi
echo "$dir"
