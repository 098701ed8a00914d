#!/usr/bin/env bash
# mesh.sh COMMAND runs on the same computer as Terraform. The variables SPEC_0, SPEC_1, …
# describe the mesh and its nodes (see main.tf) and contain no secrets. Secrets are passed only through the standard
# input and output of ssh. Every command can be retried after a failure. The scripts must work with macOS's bash 3.2.
#
# bash ignores set -e in any function called from a condition, so never call a multi-step function there. See try.
# shellcheck disable=SC2016,SC2034,SC2154 # jq filters use $variables, and the scripts share variables
set -euo pipefail
umask 077

name=mesh # the current host, selected by the function use
say() { printf '%s: %s\n' "$name" "$*" >&2; }
die() { say "$*"; exit 1; }

for program in ssh jq iapmesh gzip; do
	command -v $program >/dev/null || die "$program is not installed on the machine that runs Terraform"
done
[[ $(iapmesh check nodes --help 2>&1) == *--erase* ]] || die "the iapmesh in PATH is older than this module. Install the new CLI"
scripts=$(dirname "$0")
for part in hosts ssh status rollout remove retire; do
	# shellcheck disable=SC1090
	. "$scripts/$part.sh"
done

work=$(mktemp -d /tmp/iapmesh.XXXXXX) # not TMPDIR, because socket paths must be short
lock=
trap 'hang_up; rm -rf "$work" ${lock:+"$lock"}' EXIT
mkdir "$work"/{machines,sockets,left-out,of}

read_spec
case "${1:-}" in
await_login | save_host_key | rollout | remember | retire | remove | confirm_destroy | destroy) "$1" ;;
*) die "usage: mesh.sh await_login|save_host_key|rollout|remember|retire|remove|confirm_destroy|destroy" ;;
esac
