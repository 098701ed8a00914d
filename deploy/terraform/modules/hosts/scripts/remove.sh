# shellcheck shell=bash disable=SC2016,SC2034,SC2086,SC2154 # names have no spaces
# Removes a single node, or destroys the whole mesh.

# take_lock serializes node removals, which Terraform runs in parallel. The lock is a link, because creating a link is
# atomic and macOS has no flock.
take_lock() {
	local file holder
	file=${TMPDIR:-/tmp}/iapmesh-terraform-$(id -u)-$PPID.lock
	# The mesh may need this node only because another is down. If that one is being removed too, it must go first.
	while is_needed && briefly is_locked "$file"; do sleep 1; done

	until ln -s $$ "$file" 2>/dev/null; do
		[ -w "$(dirname "$file")" ] || die "cannot write $file"
		if holder=$(readlink "$file") && ! kill -0 "$holder" 2>/dev/null && [ "$(readlink "$file")" = "$holder" ]; then rm -f "$file"; fi
		sleep 1
	done
	lock=$file
}

is_locked() { [ -L "$1" ] && kill -0 "$(readlink "$1")" 2>/dev/null; }

is_needed() { ! may --stop && objections_are 'length > 0'; }

# await_turn waits for the mesh before it takes the lock, so that the removals of one apply give up together.
await_turn() {
	if ! read_status 2>/dev/null; then
		say "waiting for the mesh, which has no leader or does not answer"
		await_mesh "The host was not changed. Start the control nodes, and apply again. $(forget_hint)"
	fi
	take_lock
}

needed_hint() {
	echo "Removals run first, so put $name back into hosts until another host has joined. Or remove the hosts that are" \
		"down too, but a region that is left without a proxy stops serving its routes. If you already have, apply again."
}

forget_hint() {
	echo "If the mesh is gone for good, set IAPMESH_FORGET=$name, which leaves the node and its keys on the machine"
}

# reach reports whether the machine is reachable over SSH. It waits the full timeout only while the node is live.
reach() {
	connect "$timeout" holds 'any(me; .live)' || { say "$(refusal)"; return 1; }
	inspect
}

# vacate removes the node from the mesh and cleans up its machine.
vacate() {
	local reached=true
	reach || reached=false
	if $reached && ! { ours && joined; } && [ ! -e "$profile" ]; then
		! ours || must uninstall
		return
	fi
	[ -e "$profile" ] || die "there is no profile $profile. Put an owner's profile there. $(forget_hint)"
	await_mesh
	if ! $reached; then
		local had
		had=$(status me.node.id)
		delete_lost
		[ -z "$had" ] || say "warning: its last audit records may be missing, so iapmesh verify audit fails until you accept that"
		[ -z "$had" ] && [ "$facts" = "$here/former" ] ||
			say "warning: $address did not answer, and may still have /etc/iapmesh/files and /var/lib/iapmesh. If it returns, purge its package and delete /etc/iapmesh"
	elif ours && joined; then
		[ "$(machine .node.mesh_id)" = "$(status .mesh_id)" ] || die "$profile is for another mesh"
		if [ -n "$(status "members | select(.node.id == $(machine '.node.node_id | tojson')).node.id")" ]; then
			[ -z "$machine_id" ] || require_copies # the records that uninstall keeps would go with the machine
			stay_hint=$(needed_hint) leave
		fi
		must uninstall
	else
		delete_lost
		# A previous address may point to the same machine that is about to join.
		[ "$facts" = "$here/former" ] || ! ours || must uninstall
	fi
}

# An address change may have failed, so the node may still be running at a previous address.
vacate_unless_done() {
	[ ! -e "$profile" ] || ! holds 'any(members; .node.name == $name)' || vacate
}

remove() {
	use $names
	if forgotten; then
		say "warning: forgotten. Neither its machine nor the mesh was changed"
	else
		[ ! -e "$profile" ] || await_turn
		vacate
		at_former_places vacate_unless_done
		if [ -e "$profile" ] && holds 'any(members; .node.name == $name)'; then
			say "warning: the mesh has a node with this name elsewhere. If it was this host's, run: iapmesh delete node $name"
		fi
	fi
	forget_places
}

# over_hosts FILTER runs query with two extra variables: $hosts (see join_hosts in mesh.jq) and $mesh, the mesh ID from
# the profile.
over_hosts() {
	query 'join_hosts($spec[0]; $machines | add // {}) as $hosts | '"$1" \
		--arg mesh "$([ ! -e "$profile" ] || jq -r .mesh "$profile")"
}

hosts_where() { over_hosts '$hosts[] | select('"$1"').name'; }

# revoke_others revokes the nodes that this module does not manage. Once the control nodes are gone, those nodes would
# keep serving users whose access could no longer be revoked.
revoke_others() {
	local id
	read_status || { say "warning: it does not answer. If nodes have joined it in another way, stop them"; return; }
	for id in $(over_hosts '[members | select(.live and ($spec[0].nodes[.node.name] | not))] | sort_by(has_role("control"))[].node.id'); do
		admin revoke node "$id" --reason "Terraform: the mesh is destroyed" >&2 || say "warning: node $id keeps running. Stop it"
	done
}

look_before_destroy() {
	forgotten || reach || leave_out "if this machine is gone, set IAPMESH_FORGET=$name"
}

uninstall() {
	must uninstall
	say removed
}

# confirm_destroy fails unless IAPMESH_DESTROY names the mesh. Every node of the module depends on every machine, so
# terraform destroy -target for a single machine would otherwise erase them all.
confirm_destroy() {
	local domain=$trust_domain
	[ -n "$domain" ] || [ -e "$profile" ] || return 0 # without a profile, no node can be removed
	[ -n "$domain" ] || domain=$(jq -er .trust_domain "$profile")

	[ "${IAPMESH_DESTROY:-$domain}" = "$domain" ] || say "IAPMESH_DESTROY is set, but not to the mesh's trust domain"
	[ "${IAPMESH_DESTROY:-}" = "$domain" ] || die "this would erase ALL nodes of this module, even if -target names a single" \
		"machine. No node was changed. To remove one host, delete it from hosts and apply. To erase all nodes, repeat the" \
		"command with IAPMESH_DESTROY=$domain"
}

destroy() {
	confirm_destroy # again, because destroy_guard exists only after an apply has succeeded
	[ -n "$trust_domain" ] || return 0 # this module did not create the mesh, so each node just leaves it
	local others controls
	together look_before_destroy $names
	report "No node was removed."
	if [ -e "$profile" ] && [ -n "$(hosts_where '.machine.owner == .owner and .machine.node.mesh_id == $mesh')" ]; then
		revoke_others
		mv "$profile" "$profile.destroyed" # do this first, so that nothing waits for this mesh if a later step fails
	fi
	others=$(hosts_where '.machine.owner == .owner and (wants("control") | not)')
	controls=$(hosts_where '.machine.owner == .owner and wants("control")')
	together uninstall $others
	together uninstall $controls
	report "All other machines are empty."
}
