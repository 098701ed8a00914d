#!/bin/sh
# Creates a git tag, such as v0.3.0, for each release in RELEASES. It does not push, and never moves a tag, because Go's
# checksum database permanently records a tag's content. Set `git config tag.gpgSign true` to sign the tags.
set -eu
cd "$(dirname "$0")/.."
grep '^[0-9]' RELEASES | while read -r version commit; do
	case $version in *.*.*) tag=v$version ;; *) tag=v$version.0 ;; esac
	if ! tagged=$(git rev-parse --quiet --verify "refs/tags/$tag^{commit}"); then
		git tag --annotate --message "iapmesh $version" "$tag" "$commit"
		echo "tagged $tag; publish it with: git push origin $tag"
	elif [ "$tagged" != "$commit" ]; then
		echo "the tag $tag names $tagged, but RELEASES says $commit" >&2
		exit 1
	fi
done
