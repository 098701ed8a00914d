#!/usr/bin/env bash
# Runs where Terraform runs: mesh.sh rollout|remove|destroy. SPEC describes the mesh and its nodes (main.tf), and has no
# secret. Secrets travel only on standard input and output of ssh. Each command can be repeated after a failure.
# shellcheck disable=SC2016 # jq has variables, too
set -euo pipefail
umask 077

name=mesh # the node that the functions below work on
say() { printf '%s: %s\n' "$name" "$*" >&2; }
die() { say "$*"; exit 1; }

for program in ssh jq iapmesh; do
	command -v $program >/dev/null || die "$program is not installed on the machine that runs Terraform"
done
scripts=$(dirname "$0")
work=$(mktemp -d)
lock=
trap 'rm -rf "$work" ${lock:+"$lock"}' EXIT
printf %s "$SPEC" >"$work/spec"
unset SPEC

spec() { jq -r "$1 | values" "$work/spec"; }
node() { jq -r --arg name "$name" ".nodes[\$name] | $1 | values" "$work/spec"; }
machine() { jq -r "$1 | values" "$work/machine-$name"; } # as inspect found it
timeout=$(spec .timeout)
trust_domain=$(spec .trust_domain)
profile=$(spec .profile)
[[ $profile == /* ]] || profile=$PWD/$profile
names=$(spec '[.nodes[]] | sort_by(.roles | index("control") | not)[].name') # control nodes first

# await WHAT COMMAND... repeats a command until it succeeds.
await() {
	local what=$1 deadline=$((SECONDS + timeout))
	shift
	until "$@" 2>"$work/why"; do
		[ $SECONDS -lt $deadline ] || die "waited $timeout s until $what. $(cat "$work/why")"
		sleep 1
	done
}

# Machines

# variables FILE FILTER prints an object of the node as assignments for the shell. jq is slow to start, so FILE keeps them.
variables() {
	[ -s "$work/$1-$name" ] || node "$2"' | to_entries[] | "\(.key)=\(.value // "" | @sh)"' >"$work/$1-$name"
	cat "$work/$1-$name"
}

# as_root COMMAND runs a command without quotes in it. Options on the command line win over any SSH configuration.
as_root() {
	local address port user host_key identity_file known_hosts_file config_file
	eval "$(variables ssh .ssh)"
	local options=(-T -o BatchMode=yes -o ConnectTimeout=20 -o ServerAliveInterval=15 -o ControlPath=none
		-o ForwardAgent=no -o LogLevel=ERROR -o StrictHostKeyChecking=yes -o GlobalKnownHostsFile=/dev/null
		-o UpdateHostKeys=no -o VerifyHostKeyDNS=no -o NoHostAuthenticationForLocalhost=no)
	if [ -n "$host_key" ]; then
		known_hosts_file=$work/known_hosts
		echo "$name $host_key" >"$known_hosts_file"
		options+=(-o "HostKeyAlias=$name" -o CheckHostIP=no)
	fi
	ssh "${options[@]}" -o "UserKnownHostsFile=\"$known_hosts_file\"" ${config_file:+-F "$config_file"} \
		${identity_file:+-i "$identity_file" -o IdentitiesOnly=yes} ${port:+-p "$port"} ${user:+-l "$user"} -- "$address" \
		"sh -c '[ \$(id -u) = 0 ] || set -- sudo -n \"\$@\"; exec \"\$@\"' sh $1"
}

# remote FUNCTION [ARGUMENT] calls a function of node.sh. Only update gets the content of files.
remote() {
	{
		echo "timeout=$timeout"
		variables remote '{owner, ops_address, node_yaml, package_url: .package.url, package_sha256: .package.sha256,
			proxy_url: .https_proxy,
			file_sums: (.files // {} | to_entries | map("\(.value.sha256)  \(.key)") | join("\n"))}'
		cat "$scripts/node.sh"
		echo 'put_files() { :'
		[ "$1" != update ] || for file in $(node '.files | keys[]'); do
			echo "put_file $file '$(base64 <"$(node ".files[\"$file\"].path")")'"
		done
		echo '}'
		printf '%q ' "$@"
		echo '</dev/null'
	} | as_root 'bash -s'
}

must() { remote "$@" || die "${1//_/ } failed on $(node .ssh.address)"; }
inspect() { remote inspect >"$work/machine-$name"; }
ours() { [ "$(machine .owner)" = "$(node .owner)" ]; }
joined() { [ -n "$(machine .node.node_id)" ]; }
forgotten() { [[ ,${IAPMESH_FORGET:-}, == *,$name,* ]]; }
loss_accepted() { [[ ,${IAPMESH_ACCEPT_LOSS:-}, == *,$name,* ]]; }

# reach waits for a machine that may still boot. A wrong host key does not go away.
reach() {
	inspect && return
	if grep -q 'Host key verification failed' "$work/why"; then
		say "$(cat "$work/why")" 2>&3
		die "$(node .ssh.address) does not have the host key that you gave. Nothing was sent to it" 2>&3
	fi
	return 1
}
exec 3>&2

update() {
	local claimed
	claimed=$(must claim)
	if [[ $claimed == *needs-package ]] && [ -n "$(node .package.file)" ]; then
		as_root 'dd of=/var/lib/iapmesh-terraform/upload bs=64k status=none' <"$(node .package.file)"
	fi
	must update
}

# The mesh

admin() { iapmesh --profile "$profile" "$@"; }
read_status() { admin status -o json >"$work/status"; }

# status FILTER: of the last read_status. members have not left; me is the member with this node's name, address and region.
status() {
	jq -r --arg name "$name" --slurpfile spec "$work/spec" '
		def members: .nodes[] | select(.node.state | test("LEFT|REVOKED") | not);
		def controls: members | select(.node.roles | index("ROLE_CONTROL"));
		def me: members | select(.node.name == $name and (.node.addresses.mesh // "") == $spec[0].nodes[$name].mesh_address and
			.node.region == $spec[0].nodes[$name].region);
		def number: [.epoch, .index] | map(. // 0 | tonumber);
		'"$1 | values" "$work/status"
}

# holds FILTER reads the status, and fails unless the filter is true. A string says what is missing.
holds() {
	local result
	read_status && result=$(status "$1") || return
	[ "$result" = true ] || { [ "$result" = false ] || echo "$result" >&2; return 1; }
}

# renew also puts today's control nodes into the profile.
renew() { admin admin renew >/dev/null || say "warning: $profile was not renewed"; }

# make_dispensable FILTER waits until the other members that the filter selects are up, and the node does not lead.
make_dispensable() {
	await "the other nodes are up" holds "[members | select(.node.name != \$name and (.live | not) and ($1)).node.name] |
		length == 0 or \"Not up: \" + join(\", \")"
	[ "$(status 'any(members; .node.name == $name and .leader) and any(controls; .node.name != $name and .live)')" = true ] || return 0
	admin control transfer >/dev/null || say "warning: it still leads"
}

# Of two voters, neither can stop. The leader takes one vote away, after a node has left or the lead has moved.
await_no_two_voters() {
	await "not exactly two control nodes vote. A leader of 0.3 needs a third one" holds '[controls | select(.voter)] | length != 2'
}

await_ready() {
	must await_ready
	await "the mesh answers" read_status
	await "it has the newest state" holds \
		"any(me; .live and (.report.revision | number) >= $(status '.revision | number | tojson'))"
	say ready
}

# delete_lost takes the node of a machine that is gone or empty out of the mesh.
delete_lost() {
	[ -n "$(status 'me.node.id')" ] || return 0
	await "the mesh no longer hears from it. If it still runs, repair SSH or stop it" holds 'all(me; .live | not)'
	delete_node "its machine is gone or empty"
}

# delete_node REASON is refused for an aggregator with the only copy of audit records, unless their loss is accepted.
delete_node() {
	local accept=
	! loss_accepted || accept=--accept-loss
	admin delete node "$(status me.node.id)" --reason "Terraform: $1" $accept >&2 || die "it stays in the mesh. $(loss_hint)"
}

loss_hint() { echo "To give up audit records that only this node has, set IAPMESH_ACCEPT_LOSS=$name"; }

# Commands

create_mesh() {
	for name in $names; do
		if [ "$(machine .has_profile)" = true ] && ours; then break; fi # an earlier run ended half way
		name=
	done
	if [ -z "$name" ]; then
		for name in $names; do
			! joined || die "it is a node of mesh $(machine .node.mesh_id), but there is no profile $profile. Put an owner's profile there"
		done
		name=${names%%$'\n'*}
		mkdir -p "$(dirname "$profile")"
		: >"$profile.new" # fails before a mesh exists whose profile has no place
		say "creating the mesh"
		must prepare
		update
		must create "$trust_domain"
	fi
	must print_profile >"$profile.new"
	mv "$profile.new" "$profile"
	inspect
}

join_mesh() {
	local key routes
	routes=$(node .private_routes)
	say joining
	must prepare
	update
	await "the mesh answers" read_status
	delete_lost
	await "its name is free" holds '[members | select(.node.name == $name).node | .addresses.mesh // .region] |
		length == 0 or "Another node has this name, at " + .[0] + ". It must leave first"'
	key=$(must generate_key "$(admin describe ca | awk '$1 == "pin" {print $2; exit}')")
	await "the mesh issues its key" admin key issue --name "terraform-$(jq -r .id <<<"$key")" --max-uses 1 --ttl 1h \
		--public-key "$(jq -r .public_key <<<"$key")" --grant "$(node '.roles | join(",")')" --region "$(node .region)" \
		${routes:+--private --routes "$routes"} >/dev/null
	must start
	await_ready
}

# check_machine refuses a machine that runs something else than this node.
check_machine() {
	if joined; then
		[ "$(machine .node.name)" = "$name" ] || die "$(node .ssh.address) already has the node $(machine .node.name)"
		[ "$(machine '.node | [.region, (.roles | sort)] | tojson')" = "$(node '[.region, .roles] | tojson')" ] ||
			die "it has joined with another region or other roles. Remove it from hosts, apply, and add it again"
		[ ! -e "$profile" ] || [ "$(machine .node.mesh_id)" = "$(jq -r .mesh "$profile")" ] ||
			die "it is a node of mesh $(machine .node.mesh_id), and $profile is for another one"
	elif [ -z "$(machine .owner)" ] && [ "$(machine '.runs or .has_data')" = true ]; then
		die "$(node .ssh.address) already runs iapmesh, or /var/lib/iapmesh is not empty"
	fi
}

# state_in_mesh is that of the node which the machine has, as of the last read_status.
state_in_mesh() { status ".nodes[].node | select(.id == $(machine '.node.node_id | tojson')).state[11:] | ascii_downcase"; }

# check_trust refuses a machine whose node was revoked or quarantined, before it gets a file or a key. Whoever has the machine
# can make it look empty, so the name counts, too: since the host was added, or got another host key.
check_trust() {
	local state
	state=$(status "first(.nodes[].node | select(.name == \$name and (.state | test(\"REVOKED|QUARANTINED\")) and
		.state_since[:19] > \"$(node '.trusted_since[:19]')\")).state[11:] | ascii_downcase")
	if [ -z "$state" ]; then
		joined || return 0
		state=$(state_in_mesh)
	fi
	[[ ! $state =~ ^(enrolled|active|expired|left)$ ]] || return 0
	! joined || must claim >/dev/null # so that -replace cleans the machine
	die "in the mesh, this node is ${state:-unknown}. Remove it from hosts, or let it join anew: -replace of terraform_data.node[\"$name\"]"
}

rollout() {
	local new='' down='' started='' running='' changed='' created=false
	for name in $names; do
		await "SSH works" reach
		check_machine
	done
	name=mesh
	if [ ! -e "$profile" ]; then
		[ -n "$trust_domain" ] || die "there is no profile $profile. Put an owner's profile there"
		create_mesh
		created=true
	elif [ -n "$trust_domain" ] && [ "$(jq -r .trust_domain "$profile")" != "$trust_domain" ]; then
		die "$profile is for $(jq -r .trust_domain "$profile"), not $trust_domain. A mesh cannot change its trust domain"
	elif [ -n "$trust_domain" ] && [ "$(jq -s 'any(.node.node_id)' "$work"/machine-*)" = false ]; then
		die "$profile exists, but no machine has a node. To create a new mesh, move this file away. To join its mesh, set join_addresses"
	fi

	for name in $names; do
		if ! joined; then
			new="$new $name"
		elif [ "$(machine '.pending or (.runs | not)')" = true ]; then
			down="$down $name"
		else
			running="$running $name"
		fi
	done

	# Nodes that are down, or that the last run did not finish, come first and together. If the mesh does not answer, it may
	# need its control nodes before it can say whom it trusts.
	if $created || ! read_status 2>/dev/null; then
		for name in $down; do
			[ "$(node '.roles | any(. == "control")')" = true ] || continue
			update
			must start
			started="$started $name"
		done
		name=mesh
		await "the mesh answers" read_status
	fi
	for name in $names; do check_trust; done
	for name in $down; do
		[[ " $started " != *" $name "* ]] || continue
		update
		must start
	done
	name=mesh
	await "the mesh answers" read_status
	for name in $down $running; do
		[ "$(machine .has_profile)" = false ] || must delete_profile
		if [ "$(state_in_mesh)" = left ]; then
			must claim >/dev/null
			must clear_data
			new="$new $name"
		elif [[ " $down " == *" $name "* ]]; then
			await_ready
		elif [ "$(must needs_restart)" = false ]; then
			update
			await_ready
		elif [ "$(status 'any(members; .node.name == $name and .live)')" = true ]; then
			changed="$changed $name"
		else
			changed="$name $changed"
		fi
	done

	for name in $new; do join_mesh; done
	name=mesh
	await "the control nodes vote" holds '.engine.name == "etcd" or
		([controls | select(.voter)] | length) >= ([([controls | select(.live)] | length - 1 + length % 2), 7] | min)'
	renew

	for name in $changed; do
		await "the mesh answers" read_status
		[ "$(status 'any(members; .node.name == $name and .live)')" = false ] ||
			make_dispensable '.voter or $spec[0].nodes[.node.name]'
		say updating
		update
		await_ready
	done
}

# Terraform removes nodes at the same time. A link is made atomically, and macOS has no flock.
take_lock() {
	local file holder
	file=${TMPDIR:-/tmp}/iapmesh-terraform-$(id -u)-$PPID.lock
	until ln -s $$ "$file" 2>/dev/null; do
		[ -w "$(dirname "$file")" ] || die "cannot write $file"
		if holder=$(readlink "$file") && ! kill -0 "$holder" 2>/dev/null && [ "$(readlink "$file")" = "$holder" ]; then rm -f "$file"; fi
		sleep 1
	done
	lock=$file
}

remove() {
	name=$names
	if forgotten; then
		say "warning: forgotten. Neither its machine nor the mesh was changed"
		return
	fi
	take_lock
	local reached=true forget="To go on without it, set IAPMESH_FORGET=$name"
	inspect || reached=false
	if $reached && ! { ours && joined; } && [ ! -e "$profile" ]; then
		! ours || must uninstall
		return
	fi
	[ -e "$profile" ] || die "there is no profile $profile. Put an owner's profile there. $forget"
	await "the mesh answers. $forget" read_status
	if ! $reached; then
		delete_lost
		say "warning: it is out of the mesh, but its machine did not answer, and may still have its data"
	elif ours && joined; then
		[ "$(machine .node.mesh_id)" = "$(status .mesh_id)" ] || die "$profile is for another mesh"
		if [ -n "$(status "members | select(.node.id == \"$(machine .node.node_id)\").node.id")" ]; then leave; fi
		must uninstall
	else
		delete_lost
		! ours || must uninstall
	fi
}

leave() {
	if [ "$(status 'any(controls; .node.name == $name)')" = true ]; then
		[ "$(status '[controls] | length')" -gt 1 ] || die "it is the last control node. Add others in an apply of their own, then remove it"
		renew
		await_no_two_voters
		make_dispensable .voter
		await_no_two_voters
	fi
	if loss_accepted; then
		delete_node "it is removed"
	else
		remote leave || die "leave failed on $(node .ssh.address). $(loss_hint)"
	fi
}

# revoke_others stops the nodes that joined in another way. Without control nodes, they would go on serving users whom
# nobody can revoke.
revoke_others() {
	local id
	name=mesh
	read_status || { say "warning: it does not answer. If nodes have joined it in another way, stop them"; return; }
	for id in $(status '[members | select(.live and ($spec[0].nodes[.node.name] | not)).node] | sort_by(.roles | index("ROLE_CONTROL"))[].id'); do
		admin node revoke "$id" --reason "Terraform: the mesh is destroyed" >&2 || say "warning: node $id keeps running. Stop it"
	done
}

destroy() {
	[ -n "$trust_domain" ] || return 0 # the mesh is not ours: each node leaves it
	local owned='' mesh_id=''
	for name in $names; do
		! forgotten || continue
		inspect || die "nothing was removed. If this machine is gone, set IAPMESH_FORGET=$name"
		! ours || owned="$name $owned" # control nodes last
	done
	for name in $owned; do
		! joined || mesh_id=$(machine .node.mesh_id)
	done
	if [ -e "$profile" ] && [ "$(jq -r .mesh "$profile")" = "$mesh_id" ]; then
		revoke_others
		mv "$profile" "$profile.destroyed" # first: after a failure below, nothing waits for this mesh
	fi
	for name in $owned; do
		must uninstall
		say removed
	done
}

case "${1:-}" in
rollout | remove | destroy) "$1" ;;
*) die "usage: mesh.sh rollout|remove|destroy" ;;
esac
