#!/usr/bin/env bash
# Replaces mesh.sh of the hosts module in tests without machines. It appends to the file "steps" what the module would do:
# the nodes that it removes, and the refusals or steps that mesh.jq plans. Each machine is a directory, which the real
# node.sh compares with the spec. The spec of the last rollout stands for the mesh.
# shellcheck disable=SC1091,SC2016,SC2034,SC2154,SC2317
set -euo pipefail
scripts=$(dirname "$0") root=$PWD work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
. "$scripts/hosts.sh"
read_spec

# inspect_and_update prints a machine's facts, and then brings the machine up to date.
inspect_and_update() (
	. "$scripts/node.sh"
	etc=$root/machines/$name state=$root/machines/$name drop_in=$root/machines/$name/drop-in
	has_package() { [ "$(cat "$state/package")" = "$package_sha256" ]; }
	has_files() { [ "$(cat "$1")" = "$file_sums" ]; }
	if [ -d "$etc" ]; then
		echo "{\"$name\": {\"needs_restart\": $(is needs_restart), \"same_yaml\": $(is same_yaml)}}"
	fi

	mkdir -p "$etc"
	write_node_yaml
	print_drop_in >"$drop_in"
	echo "$package_sha256" >"$state/package"
	echo "$file_sums" >"$etc/files"
)

rollout() {
	[ -e applied.json ] || jq '.nodes = {}' "$work/spec" >applied.json
	for host in $names; do
		use "$host"
		inspect_and_update
	done >"$work/facts"

	jq -rs -L "$scripts" --slurpfile spec "$work/spec" --slurpfile applied applied.json 'include "mesh";
		(add // {}) as $facts | $applied[0] as $mesh | [$mesh.nodes[] | select($facts[.name])] as $nodes
		| {spec: $spec[0], profile_path: "profile", profile: {mesh: "m", trust_domain: $mesh.trust_domain},
			machines: (($spec[0].nodes | map_values({owner: ""})) + ($nodes | map({(.name): ($facts[.name]
				+ {owner, runs: true, ready: true, node: {name, region, roles, node_id: .name, mesh_id: "m"}})}) | add)),
			status: {nodes: $nodes | map({live: true, node: {id: .name, name, region, state: "NODE_STATE_ACTIVE",
				roles: .roles | map("ROLE_" + ascii_upcase), private: has("private_routes"), route_selector: .private_routes,
				addresses: {mesh: .mesh_address, dial_out}}})}}
		| plan | (.refusals[] | "refuse: \(.reason)"),
			(.steps[] | select(.mode != "once") | [.mode, .action, .hosts[]] | join(" "))' "$work/facts" >>steps
	cp "$work/spec" applied.json
}

case $1 in
save_host_key) mkdir -p "${KEY_FILE%/*}" && echo "ssh-ed25519 ${KEY_FILE##*/}" >"$KEY_FILE" ;;
rollout) rollout ;;
retire) [ "${NEEDED:-}" != "$names" ] || exit 1; [ ! -d "machines/$names" ] || echo "retire $names" >>steps ;;
remove) rm -r "machines/$names" && echo "remove $names" >>steps ;;
confirm_destroy) [ -n "${IAPMESH_DESTROY:-}" ] ;;
destroy) echo destroy >>steps ;;
esac
