# shellcheck shell=bash disable=SC2016,SC2034,SC2086,SC2154 # names have no spaces
# Prepares the replacement of a machine. If retire fails, Terraform keeps the machine.

# retire stops a node before its machine is destroyed, so that the node drains and uploads the end of its audit log. The
# node does not leave the mesh, because only the machine's ID may be changing, and then the rollout starts it again.
retire() {
	local reached=true
	use $names
	! forgotten || return 0

	reach || reached=false
	! $reached || [ "$(machine .node.name)" = "$name" ] || return 0 # the node has been removed
	[ -e "$profile" ] || keep_machine "There is no profile $profile. Put an owner's profile there."
	take_lock

	if $reached && [ "$(machine .runs)" = true ]; then
		stop_for_good
	elif [ -e "$work/wrong-key" ]; then
		# The address leads to another machine. The old one matters only if it still runs.
		! is_live || await_erasable
	elif $reached; then
		# If the whole mesh is stopped, nobody can judge, and only an aggregator has data that no other node has.
		may_erase || { [ ! -e "$here/objections" ] && { ! has_role aggregator || loss_accepted; }; } || await_erasable
	else
		! is_live || keep_machine "Its node still runs. Repair SSH."
		await_erasable
	fi
}

is_live() { holds 'any(me; .live)' 2>/dev/null; }

# may_erase ignores doubts about whether the node runs, because retire has found that out over SSH.
may_erase() {
	local counts='.code != "no_leader" or (.unsure | not)'
	! loss_accepted || counts="($counts) and .code != \"audit_records\""
	may --erase "$counts"
}

# await_erasable fails unless the mesh can do without the node and its disk.
await_erasable() {
	local deadline=$((SECONDS + 90)) # an aggregator that has just started needs a minute to report on its copies
	until briefly may_erase; do
		objections_are 'all(.unsure)' && [ $SECONDS -lt $deadline ] || keep_machine "$(cat "$here/why")"
		if holds 'any(me; .live | not)'; then
			delete_lost # the leader compares the copies of the audit log, and refuses if records are missing
		else
			say "waiting for the other aggregators to report on their copies of the audit log"
		fi
	done
}

stop_for_good() {
	briefly read_status 2>/dev/null ||
		keep_machine "The mesh has no leader or does not answer, so only a node that is down may be replaced."
	await_erasable
	give_up_lead
	must stop

	# Ask again, because only a stopped node's audit log has an end.
	if ! (timeout=$((timeout < 60 ? timeout : 60)) && await "the mesh sees that it has stopped" holds 'all(me; up | not)') ||
		! briefly may_erase; then
		must start
		keep_machine "The mesh cannot do without it, so it runs again. $(cat "$here/why")"
	fi
	say stopped
}

# keep_machine REASON fails the replacement. Nodes that the same apply has stopped stay down, so that repeating it is
# refused for the same reason.
keep_machine() {
	local override="To go on without any check, set IAPMESH_FORGET=$name"
	! objections_are 'length > 0 and all(.code == "audit_records")' || override="To give up the records, set IAPMESH_ACCEPT_LOSS=$name"
	die "its machine is not replaced. $1 If this apply has stopped other nodes, apply without the replacement to start them. $override"
}
