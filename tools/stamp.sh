#!/bin/sh
# Prints the linker flag that embeds the commit in a binary, or nothing if the source tree is not a git repository root.
# Go's own VCS stamping does not work in a git worktree, and mistakes an enclosing repository for this one.
set -eu
cd "$(dirname "$0")/.."
[ -e .git ] && head=$(git log -1 --no-show-signature --format=%H,%ct) && changes=$(git status --porcelain) || exit 0
[ -z "$changes" ] && modified=false || modified=true
echo "-X github.com/iapmesh/iapmesh/internal/version.stamp=$head,$modified"
