# shellcheck shell=bash disable=SC2016,SC2034,SC2154
# Queries the mesh status and changes the mesh's membership.

admin() { iapmesh --profile "$profile" "$@"; }

# read_status leaves no file if it fails. Without a leader, the CLI still prints a follower's status, and the plan must
# not mistake that for a running mesh.
read_status() { admin status -o json >"$here/status" || { rm "$here/status"; return 1; }; }

# shellcheck disable=SC2120 # other files pass a hint
await_mesh() { await "the mesh answers${1:+. $1}" read_status; }

# status FILTER [JQ OPTION...] runs a jq filter on the current host's latest read_status result. The filter can use the
# definitions in mesh.jq, and `me`, which is the member with this host's name, address and region.
status() {
	jq -r -L "$scripts" --arg name "$name" --arg address "$mesh_address" --arg region "$region" "${@:2}" 'include "mesh";
		def me: member_at($name; $address; $region);
		'"$1 | values" "$here/status"
}

# holds FILTER [JQ OPTION...] fetches the status and fails unless the filter returns true. A string result is printed as
# the reason.
holds() {
	local result
	read_status && result=$(status "$@") || return
	[ "$result" = true ] || { [ "$result" = false ] || echo "$result" >&2; return 1; }
}

# renew renews the profile, which also updates its list of control nodes.
renew() { admin renew admin >/dev/null || say "warning: $profile was not renewed"; }

# read_pin prints the pin of the mesh's oldest CA, converted from the base64 of the JSON output to the hex that the CLI
# expects.
read_pin() {
	admin describe ca -o json | jq -er '.authorities[0].pin' | base64 --decode | od -An -v -tx1 | tr -d ' \n'
}

check_profile() {
	jq -e .mesh "$profile" >/dev/null 2>&1 || die "$profile is not a profile. Move it away, and put an owner's profile there if you have one"
}

about_records='(.code == "audit_records" or .code == "unsent_records")'

# may --stop|--erase [CONDITION [NAMES]] reports whether iapmesh check nodes has no objection to that, by default for the
# current host. Only the objections that meet the jq CONDITION count. They are left in $here/objections, which is missing
# if the mesh did not answer. $here/why has the explanation.
may() {
	rm -f "$here/objections"
	admin check nodes "$1" "${3:-$name}" -o json 2>&1 >"$here/answer" | grep -v '^{' >"$here/why" || true
	[ -s "$here/answer" ] || return 1
	jq "[.objections[] | select(.code != \"unknown_node\" and (${2:-true}))]" "$here/answer" >"$here/objections" &&
		jq -r 'map(.text) | join(" ")' "$here/objections" >"$here/why" &&
		objections_are 'length == 0'
}

objections_are() { [ -e "$here/objections" ] && [ "$(jq "$1" "$here/objections")" = true ]; }

can_stop() { briefly may --stop; }

give_up_lead() {
	holds 'can_transfer_lead($name)' || return 0
	admin transfer leader >/dev/null || say "warning: it still leads"
}

# With exactly two voters, neither can stop without losing quorum. Wait for the leader to demote one, which it does
# after a node leaves or leadership changes.
await_no_two_voters() {
	await "not exactly two control nodes vote" holds '[controls | select(.voter)] | length != 2'
}

await_votes() { await "the control nodes vote" holds has_enough_voters; }

await_ready() {
	must await_ready
	await_mesh
	await "it has the newest state" holds \
		"any(me; .live and (.report.revision | number) >= $(status '.revision | number | tojson'))"
	say ready
}

# delete_lost removes a node from the mesh when its machine is gone or has been wiped.
delete_lost() {
	[ -n "$(status 'me.node.id')" ] || return 0
	await "the mesh no longer hears from it. If it still runs, repair SSH or stop it" holds 'all(me; .live | not)'
	delete_node "$(status me.node.id)" "its machine is gone or empty"
}

# delete_node ID REASON deletes a node. It fails for an aggregator that holds the only copy of audit records, unless the
# user has accepted their loss.
delete_node() {
	local accept=
	! loss_accepted || accept=--accept-loss
	admin delete node "$1" --reason "Terraform: $2" $accept >&2 || die "it stays in the mesh. $(loss_hint)"
}

loss_hint() {
	echo "Correct the cause above, and apply again. If that is impossible, IAPMESH_ACCEPT_LOSS=$name gives up the audit" \
		"records that only this node has"
}

# require_successors fails unless other nodes can take over the node's roles. The leader refuses such a departure too,
# but only after the node has stopped.
require_successors() {
	await_mesh
	[ "$(status '[controls.node.name] == [$name]')" != true ] ||
		die "it is the last control node. Add others in an apply of their own first"

	[ -e "$here/keeps-log" ] || [ "$(status 'any(members; .node.name == $name and has_role("aggregator"))')" != true ] || require_copies
}

# require_copies fails if the node is known to have the only copy of audit records.
require_copies() {
	loss_accepted || briefly may --erase "$about_records and (.unsure | not)" ||
		die "it stays in the mesh. $(cat "$here/why") $(loss_hint)"
}

stay_if_needed() { can_stop || leave_out "it stays in the mesh. $(cat "$here/why")${stay_hint:+ $stay_hint}"; }

# prepare_departure waits until the node can safely leave the mesh.
prepare_departure() {
	require_successors
	if [ "$(status 'any(controls; .node.name == $name)')" != true ]; then
		stay_if_needed
		return
	fi
	renew
	await_no_two_voters
	stay_if_needed
	give_up_lead
	await_no_two_voters
}

# leave removes the current host's node from the mesh.
leave() {
	prepare_departure
	# In a mesh without aggregators, iapmesh leave cannot upload the node's audit records. keep_records preserves them.
	if loss_accepted || [ "$(status 'any(members; has_role("aggregator"))')" = false ]; then
		local drains
		drains=$(machine .drains)
		[ "$drains" != true ] || must stop # deleting a running node closes its sessions at once
		(delete_node "$(machine .node.node_id)" "it is removed") || { [ "$drains" != true ] || must start; exit 1; }
	else
		remote leave || die "leave failed on $address. $(loss_hint)"
	fi
}
