#!/usr/bin/env bash
# Fails unless the node $NODE may stop now for a resize of its machine. checks.tf sets NODE and PROFILE.
# Terraform also runs this script after it has removed the node, or destroyed the mesh.
set -uo pipefail

[[ ,${IAPMESH_FORGET:-}, != *,$NODE,* ]] || exit 0
[ -e "$PROFILE" ] || [ -z "${IAPMESH_DESTROY:-}" ] || exit 0 # destroying the mesh has renamed its profile

answer=$(iapmesh --profile "$PROFILE" check nodes --stop "$NODE" -o json) ||
	jq -en 'input.objections | all(.code == "unknown_node")' <<<"$answer" >/dev/null 2>&1 || {
	jq -r '.objections[].text' <<<"$answer"
	echo "The machine in $NODE keeps its size. To resize it without this check, set IAPMESH_FORGET=$NODE"
	exit 1
}
