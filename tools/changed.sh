#!/usr/bin/env bash
# changed.sh [BASE] prints the directories of the Go packages that differ from BASE, including uncommitted and untracked
# files. BASE defaults to the merge base of HEAD and origin/main, or else main. A non-Go file, such as test data or an
# embedded page, belongs to the nearest enclosing package.
set -euo pipefail
root=$(git rev-parse --show-toplevel)
cd "$root"

base=${1:-$({ git merge-base HEAD origin/main || git merge-base HEAD main || echo HEAD; } 2>/dev/null)}
git rev-parse --quiet --verify "$base^{commit}" >/dev/null || {
	echo "changed: $base is not a commit: use, for example, BASE=origin/main or BASE=HEAD~3" >&2
	exit 2
}

is_package() { compgen -G "$1/*.go" >/dev/null; }

{
	git diff -z --name-only --no-renames "$base" --
	git ls-files -z --others --exclude-standard
} | while IFS= read -r -d '' file; do
	dir=./${file%%/testdata/*}
	[ -d "$dir" ] || dir=${dir%/*}

	# A Go file belongs only to its own directory, which may have been deleted.
	if [[ $file != *.go || $file == */testdata/* ]]; then
		while [ "$dir" != . ] && ! is_package "$dir"; do dir=${dir%/*}; done
	fi
	! is_package "$dir" || echo "$dir"
done | sort -u
